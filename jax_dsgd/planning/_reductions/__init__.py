"""Plans meshes, reduction programs and trees."""

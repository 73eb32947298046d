"""What all families of transforms share."""

"""One cell of Flower's NIID-Bench (`bench`), and its model."""

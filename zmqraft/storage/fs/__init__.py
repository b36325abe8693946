"""File system access, and the building blocks that all file formats share."""

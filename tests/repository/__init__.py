"""Rules for the repository's imports, names and documents."""

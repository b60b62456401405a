"""What a user would pick instead of this store, measured beside it: one file for each rival."""

"""The pickles of stored values: classes that have changed, moved or are unusual."""

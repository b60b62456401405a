"""Repeats the rows of tests/support/catalogue on Ray: `make campaign NAME=catalogue`."""

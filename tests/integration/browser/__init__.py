"""Tests of the replay in Chromium. `make test-replay` installs what they need, and runs them."""

"""Long test runs under faults. `make campaign` lists them, and tests/support/campaigns has their runner."""

"""The benchmarks of durable actors, entities and Serve tasks."""

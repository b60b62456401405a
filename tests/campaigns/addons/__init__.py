"""The campaigns of durable actors and entities."""

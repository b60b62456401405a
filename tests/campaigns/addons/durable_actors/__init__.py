"""A campaign that kills and pauses durable actors on real Ray, and checks that each call takes effect exactly once."""

"""Durable actors on a real Ray, under kills and pauses: each call has to count once."""

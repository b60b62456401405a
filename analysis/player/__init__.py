"""The page of `Run.replay`. Python derives every state from the run's frames, and player.js only draws them."""

"""A long run at a constant load: `run` starts it, `loads` and `tasks` make the calls, and `costs` judges it."""

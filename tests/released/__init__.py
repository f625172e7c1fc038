"""Runs the tests and examples of released commits against the current package. Current tests change together with the
code, so only the released ones show that a program of an earlier version still works.

- `interface` decides which names of the package are public.
- `sources` finds what each released test depends on, and removes all other code.
- `selection` gives each test its verdict, and `excluded.toml` has the reasons that the source does not show.
- `amended.toml` replaces single expectations, so that the rest of their tests still runs.
"""

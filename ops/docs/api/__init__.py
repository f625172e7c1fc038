"""Makes the API reference, docs/reference/api, from the signatures and docstrings of the package.

| module | subject |
|---|---|
| `contents` | which name is on which page; edit it when you add a public name |
| `sources` | finds definitions in the source files |
| `signatures`, `docstrings` | their text for a page |
| `pages` | the pages, and the check that nothing is missing |
"""

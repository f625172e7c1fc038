"""Reads tables as people save them: any encoding, separator and order of columns, with or without gzip.

- `text` turns the bytes of a file into lines.
- `rows` finds the header in these lines, and reads the rows below it.
- `json_rows` reads JSON objects as rows.
- `cells` writes rows whose cells a spreadsheet does not evaluate.
"""

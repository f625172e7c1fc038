"""Converts between the records of a program and the rows of files.

    texts       the text forms of numbers, times and bytes, as PostgreSQL and spreadsheets write them
    columns     the columns of a record type, and a record as a *document*: a dict with a value for each column
    nested      refuses JSON values that a record would not keep exactly
    rows        turns the cells of a row, or the fields of a JSON object, into a record
    batches     which rows are written, and what a dry run remembers
    imports     records as the target of an import
    exports     formats records

The library of the record type builds each record from a JSON text, so its validators run and its defaults apply.
"""

"""Moves keys and records between files and a cluster. A value is stored exactly, or its row is refused.

formats       the formats, their limits, and the errors
text          turns the bytes of a file into the texts of its rows
csv_rows      finds the header of a table, and reads the cells below it
json_rows     reads JSON objects as rows
reader        the rows of a file in any format
writer        formats rows, and replaces a file
loop          writes rows in batches, up to the first that is refused
keys          keys and values as the target of the loop, and their export
live_tables   keeps an import of keys from damaging a table
records       the records of a program's table as the target of the loop, and their export
"""

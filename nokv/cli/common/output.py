"""How commands print: JSON objects, aligned tables, and keys and values in the form that suits each kind of output.

Bytes
    - A pipe gets the bytes as they are.
    - A terminal gets them escaped, so that data cannot control it.
    - JSON gets text where the bytes are UTF-8 text (see `text_of`), and "hex:..." otherwise.
    - With --hex all bytes are hexadecimal, in both directions.

JSON objects have `schema` (name and version of the shape) and `ts` (RFC 3339, UTC), one object per line, on stdout.

"""

import os
import sys
import time
from collections.abc import Iterable, Mapping, Sequence
lazy import json

import click
lazy import msgspec

from nokv.proto.key_text import B64, HEX, TextError, decode, escaped, hex_text, one_line, text_of


def from_argument(text: str, *, as_hex: bool) -> bytes:
    """The bytes of a command-line argument.

    Raises:
        click.BadParameter: the text is not hexadecimal.
    """
    if not as_hex:
        return os.fsencode(text)
    try:
        return bytes.fromhex(text)
    except ValueError:
        raise click.BadParameter(f"{text!r:.80} is not hexadecimal: give two digits for each byte") from None


def key_from_argument(text: str, *, as_hex: bool) -> bytes:
    """The key in a command-line argument. Without `as_hex`, the key may have any form in which commands and exported
    files show keys: text, `hex:...` or `b64:...`.

    Raises:
        click.BadParameter: invalid digits.
    """
    if as_hex or not text.startswith((HEX, B64)):
        return from_argument(text, as_hex=as_hex)
    try:
        return decode(text)
    except TextError as error:
        raise click.BadParameter(str(error)) from error


def range_text(start: bytes, end: bytes) -> str:
    """A range of keys, for messages. An empty bound is no bound."""
    return f"the keys from {escaped(start) or 'the beginning'} up to {escaped(end) or 'the end'}"


def in_json(data: bytes, *, as_hex: bool) -> str:
    """Bytes for JSON: text, or "hex:" and digits if text would not give the same bytes back."""
    if as_hex:
        return data.hex()
    text = text_of(data)
    return hex_text(data) if text is None else text


def write_line(fields: Sequence[bytes], *, as_hex: bool) -> None:
    """Print a line of tab-separated fields."""
    if as_hex or sys.stdout.isatty():
        click.echo("\t".join(field.hex() if as_hex else escaped(field) for field in fields))
    else:
        click.echo(b"\t".join(fields))


def write_value(data: bytes, *, as_hex: bool) -> None:
    """Print a value; on a pipe exactly its bytes, without a line break."""
    if as_hex or sys.stdout.isatty():
        write_line((data,), as_hex=as_hex)
    else:
        click.echo(data, nl=False)


def emit_json(schema: str, fields: Mapping[str, object]) -> None:
    """Print one JSON object."""
    click.echo(json_lines(schema, [fields]), nl=False)


def json_lines(schema: str, objects: Iterable[Mapping[str, object]]) -> str:
    """JSON objects of one shape, each with its line end."""
    ts = time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime())
    documents = [{"schema": schema, "ts": ts, **fields} for fields in objects]
    try:
        text = msgspec.json.Encoder().encode_lines(documents).decode()
    except UnicodeEncodeError:  # a file name is not UTF-8; unlike msgspec, the json module can escape it
        text = "".join(json.dumps(msgspec.to_builtins(one), separators=(",", ":")) + "\n" for one in documents)
    return one_line(text)


def table(header: Sequence[str], rows: Sequence[Sequence[object]], *, gap: str = "  ") -> str:
    """Format columns with `gap` between them, numbers right-aligned."""
    cells = [[str(cell) for cell in row] for row in rows]
    widths = [max(len(line[at]) for line in [list(header), *cells]) for at in range(len(header))]
    right = [bool(rows) and all(isinstance(row[at], int | float) for row in rows) for at in range(len(header))]
    lines = []
    for line in [list(header), *cells]:
        padded = [cell.rjust(widths[at]) if right[at] else cell.ljust(widths[at]) for at, cell in enumerate(line)]
        lines.append(gap.join(padded).rstrip())
    return "\n".join(lines)


def counted(count: int, noun: str) -> str:
    """A number with its noun, such as "1 key" or "2,000 keys"."""
    return f"{count:,} {noun}{'' if count == 1 else 's'}"


def duration(ms: int) -> str:
    """Format a duration, such as 2h14m, 41s or 800ms."""
    if ms < 1000:
        return f"{ms}ms"
    seconds = ms // 1000
    if seconds < 60:
        return f"{seconds}s"
    if seconds < 3600:
        return f"{seconds // 60}m{seconds % 60:02d}s"
    return f"{seconds // 3600}h{seconds % 3600 // 60:02d}m"

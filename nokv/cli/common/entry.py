"""The frame around every command: it finds the subcommand and turns results and errors into an exit code.

Scripts rely on exit codes (nokv.runtime.exit_codes), so an expected error gets an exit code, and is printed to stderr
as "error: ...". Expected errors are those of click (including CommandError), of the operating system and of ZeroMQ, and
arguments that are not UTF-8. Any other exception is a bug, and ends with a traceback. Without arguments the usage is
printed, and the exit code is 1.

The standard streams may be in any state:

- The reader of the output may close the pipe at any time, as in `nokv-node status | head -1`. The command then
  continues without output, so that it neither stops half way nor loses its exit code. Commands that print for a long
  time call `unread` to find out whether to stop.
- If the output cannot be written, for example because the disk is full, the command continues in the same way, and ends
  with exit code 1.
- Closed streams are connected to /dev/null. Otherwise the next file that is opened, such as a database, would get the
  stream's file descriptor, and messages would be written into that file.
"""

import atexit
import codecs
import errno
import gc
import importlib
import io
import os
import select
import sys
from collections.abc import Buffer, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any, BinaryIO, Final, TextIO

import click

import nokv
from nokv.cli.common.arguments import arranged, doubts
from nokv.runtime.exit_codes import (
    EXIT_DEGRADED,
    EXIT_DENIED,
    EXIT_FINE,
    EXIT_INTERRUPTED,
    EXIT_UNEXPECTED,
    EXIT_UNREACHABLE,
    EXIT_USAGE,
    MEANINGS,
)
from nokv.runtime.text_files import bare, is_utf8


class Outlet(io.FileIO):
    """Standard output or error. It writes everything that it is given, or discards it if that is not possible."""

    unread = False
    """Whether output is discarded because it cannot be written."""
    fault: OSError | None = None
    """The error because of which output is discarded. It stays None if the reader has closed the pipe, which is not an
    error."""

    def write(self, data: Buffer, /) -> int:
        """Write or discard bytes, and return their number. A partial write is continued here, because an unbuffered
        text stream ignores the returned number and would lose the rest."""
        view = memoryview(data).cast("B")
        at = 0
        while at < len(view) and not self.unread:
            try:
                written: int | None = super().write(view[at:])
            except OSError as error:
                self.unread, self.fault = True, None if is_closed_pipe(error) else error
            else:
                if written is None:  # the pipe is full, and another process has made it non-blocking
                    select.select([], [self], [])
                at += written or 0
        return len(view)


def is_closed_pipe(error: OSError) -> bool:
    """Whether a write has failed because the reader of the pipe has ended. Windows reports this as EINVAL."""
    return isinstance(error, BrokenPipeError) or (error.errno == errno.EINVAL and sys.platform == "win32")


def prepare_streams() -> None:
    """Prepare this process for closed or failing standard streams, as the module's docstring describes."""
    for number in range(3):
        try:
            os.fstat(number)
        except OSError:
            os.set_inheritable(
                os.open(os.devnull, os.O_RDWR), True
            )  # the new descriptor gets the lowest free number, which is that of the closed stream
    sys.stdout, sys.stderr = _lasting(sys.stdout, 1), _lasting(sys.stderr, 2)


def _lasting(stream: TextIO | None, number: int) -> TextIO:
    if stream is None:  # the stream was closed before the process began
        return io.TextIOWrapper(io.BufferedWriter(Outlet(number, "w", closefd=False)), "utf-8", "backslashreplace")
    if not isinstance(stream, io.TextIOWrapper):
        return stream
    if sys.platform == "win32" and stream.isatty():
        return stream  # a console would show UTF-8 that is written to its descriptor in an older code page
    raw = Outlet(stream.fileno(), "w", closefd=False)
    sink: Any = (
        raw if stream.write_through else io.BufferedWriter(raw)
    )  # with PYTHONUNBUFFERED, text is not buffered either
    return io.TextIOWrapper(
        sink,
        stream.encoding,
        _OUTPUT_ERRORS if stream.errors in ("strict", "surrogateescape") else stream.errors,
        line_buffering=stream.line_buffering,
        write_through=stream.write_through,
    )


_OUTPUT_ERRORS: Final = "nokv-output"


def _encode_anyway(error: UnicodeError) -> tuple[bytes, int]:
    """Handle characters that the output's encoding cannot represent: write undecodable bytes of file names unchanged,
    and escape other characters."""
    assert isinstance(error, UnicodeEncodeError)
    text = error.object[error.start : error.end]
    return b"".join(_char_anyway(char) for char in text), error.end


def _char_anyway(char: str) -> bytes:
    if 0xDC80 <= ord(char) <= 0xDCFF:
        return bytes((ord(char) - 0xDC00,))
    return char.encode("ascii", "backslashreplace")


codecs.register_error(_OUTPUT_ERRORS, _encode_anyway)


def unread() -> bool:
    """Whether output is discarded because its reader has ended or it cannot be written."""
    outlet = _outlet()
    return outlet is not None and outlet.unread


def _outlet() -> Outlet | None:
    buffer = getattr(sys.stdout, "buffer", None)
    raw = getattr(buffer, "raw", buffer)
    return raw if isinstance(raw, Outlet) else None


def standard_input() -> BinaryIO:
    """The bytes of stdin.

    Raises:
        CommandError: stdin is closed. If a closed stdin counted as empty input, the command would store an empty value.
    """
    if sys.stdin is None or sys.stdin.closed:
        raise CommandError("the standard input is closed: name a file, or pipe the data into the command", EXIT_USAGE)
    return sys.stdin.buffer


def standard_output() -> BinaryIO:
    """The binary stdout. Text that was printed before is written first."""
    sys.stdout.flush()
    return sys.stdout.buffer


EXIT_CODES: Final = "\b\nExit codes:\n" + "\n".join(f"{code:>5}  {meaning}" for code, meaning in MEANINGS.items())
"""Text below the list of commands; \\b keeps its lines as they are."""


class CommandError(click.ClickException):
    """An error that ends the command with a message and an exit code."""

    def __init__(self, message: str, exit_code: int) -> None:
        super().__init__(message)
        self.ending = exit_code


@contextmanager
def exit_on(*kinds: type[Exception], code: int, subject: str = "") -> Iterator[None]:
    """End the command with this exit code if the block raises such an error. `subject` precedes the error's text."""
    try:
        yield
    except kinds as error:
        raise CommandError(f"{subject}: {error}" if subject else str(error), code) from error


def client_failure(error: nokv.NokvError) -> CommandError:
    """The message and exit code of an error of the client."""
    unknown = " (outcome unknown: the request may have been applied)" if error.outcome == "unknown" else ""
    code = EXIT_UNEXPECTED
    if isinstance(error, nokv.ConnectError | nokv.TimeoutError | nokv.UnavailableError):
        code = EXIT_UNREACHABLE
    elif isinstance(error, nokv.UsageError | nokv.LimitError | nokv.QuotaExceededError):
        code = EXIT_USAGE
    return CommandError(f"{error}{unknown}", code)


@contextmanager
def cluster_client(
    url: str, topology: str, timeout_s: float, failure: str, *refusals: type[Exception]
) -> Iterator[nokv.Client]:
    """Open a client for a command, and turn the errors of the block into exit codes.

    Args:
        failure: the text that precedes the message of a client error. Such an error gives exit code 4.
        refusals: the error types that give exit code 3 instead, with their message unchanged.
    """
    with (
        exit_on(nokv.NokvError, code=EXIT_UNREACHABLE, subject=failure),
        exit_on(*refusals, code=EXIT_DEGRADED),
        nokv.Client(url, topology=topology or None, timeout=timeout_s) as db,
    ):
        yield db


class LazyGroup(click.Group):
    """A group of commands that imports the module of a command when it runs.

    `lazy` maps a name to ("module:attribute", one line of help). The help line is repeated here, so that listing the
    commands imports none of them. A test compares the line with the command's own text.
    """

    def __init__(self, *args: Any, lazy: Mapping[str, tuple[str, str]], **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self.lazy = dict(lazy)

    def list_commands(self, ctx: click.Context) -> list[str]:
        """The names of the subcommands, in the order of `lazy`."""
        return [*self.lazy, *super().list_commands(ctx)]

    def get_command(self, ctx: click.Context, cmd_name: str) -> click.Command | None:
        """Import and return the subcommand."""
        if cmd_name not in self.lazy:
            return super().get_command(ctx, cmd_name)
        module, _, attribute = self.lazy[cmd_name][0].partition(":")
        command = getattr(importlib.import_module(module), attribute)
        assert isinstance(command, click.Command)
        return command

    def format_commands(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        """List the commands from `lazy`, without importing them."""
        with formatter.section("Commands"):
            formatter.write_dl([(name, text) for name, (_, text) in self.lazy.items()])


def exit_code_of(result: object) -> int:
    """The result of a top-level group. A command that returns no exit code has succeeded."""
    return result if isinstance(result, int) else EXIT_FINE


def run(group: click.Group, name: str, arguments: Sequence[str] | None = None) -> int:
    """Run a command line and return the exit code. If `arguments` is None, the arguments of the process are used."""
    if arguments is not None:
        return _run(group, name, arguments)
    prepare_streams()
    atexit.register(gc.freeze)  # collecting all modules at the exit would take a sixth of a short command's CPU time
    if "NOKV_URL" in os.environ:
        os.environ["NOKV_URL"] = bare(os.environ["NOKV_URL"])
    code = _run(group, name, sys.argv[1:])
    sys.stdout.flush()
    outlet = _outlet()
    if outlet is not None and outlet.fault is not None:
        click.echo(f"error: the output cannot be written: {outlet.fault.strerror}", err=True)
        return code or EXIT_UNEXPECTED
    return code


def _run(group: click.Group, name: str, given: Sequence[str]) -> int:
    completing = (
        f"_{name.replace('-', '_').upper()}_COMPLETE" in os.environ
    )  # the shell asks for completions; click answers
    try:
        if not given and not completing:
            click.echo(group.get_help(click.Context(group, info_name=name, **group.context_settings)), err=True)
            return EXIT_UNEXPECTED
        for doubt in doubts(group, given):
            click.echo(f"warning: {doubt}", err=True)
        result = group.main(args=arranged(group, given), prog_name=name, standalone_mode=False)
    except click.exceptions.NoArgsIsHelpError as error:
        click.echo(error.format_message(), err=True)
        return EXIT_USAGE
    except click.UsageError as error:
        click.echo(f"error: {error.format_message()}", err=True)
        if error.ctx is not None:
            click.echo(f"try: {error.ctx.command_path} --help", err=True)
        return EXIT_USAGE
    except click.ClickException as error:
        click.echo(f"error: {error.format_message()}", err=True)
        # Any command can lack a permission, so this exit code is chosen here for all commands.
        if getattr(error.__cause__, "code", None) == "permission_denied":
            return EXIT_DENIED
        return error.ending if isinstance(error, CommandError) else EXIT_UNEXPECTED
    except click.Abort, KeyboardInterrupt:
        return EXIT_INTERRUPTED
    except OSError as error:
        click.echo(f"error: {_explained(error)}", err=True)
        return EXIT_UNEXPECTED
    except UnicodeEncodeError as error:
        if is_utf8(error.object):
            raise
        given_bytes = error.object.encode(errors="surrogateescape")
        click.echo(f"error: {given_bytes!r} is not UTF-8: rename the path, or give the text in UTF-8", err=True)
        return EXIT_USAGE
    except Exception as error:
        if type(error).__module__ != "zmq.error":
            raise
        click.echo(f"error: {error}", err=True)  # for example an address that libzmq refuses
        return EXIT_UNEXPECTED
    return exit_code_of(result)


def _explained(error: OSError) -> str:
    try:
        os.getcwd()
    except OSError:
        return "the working directory does not exist any more: change to another directory"
    where = f"{os.fsdecode(error.filename)}: " if isinstance(error.filename, str | bytes) else ""
    return f"{where}{error.strerror or error}"

"""Both forms of each call keep the same promise. Each check is a program, because a process binds one form."""

import errno
from pathlib import Path

import pytest

from tests.system.portable import FORMS, run_python

both_forms = pytest.mark.parametrize("form", FORMS)


@both_forms
def test_a_wake_up_ends_a_wait_until_it_is_cleared(form: str) -> None:
    code = """
        from nokv.system.polling import READABLE, WakeUp, new_poller
        wake_up, poller = WakeUp(), new_poller()
        poller.register(wake_up.fd, READABLE)
        assert poller.poll(0.001, 8) == []
        for _ in range(70_000):  # more than a pipe holds
            wake_up.set()
        assert poller.poll(60, 8) == poller.poll(60, 8) == [(wake_up.fd, READABLE)]
        poller.modify(wake_up.fd, 0)
        assert poller.poll(0, 8) == []
        poller.modify(wake_up.fd, READABLE)
        wake_up.clear()
        wake_up.clear()
        print(poller.poll(0, 8))
    """

    assert run_python(code, form=form) == "[]\n"


@both_forms
def test_allocation_extends_a_file_and_keeps_its_content(form: str, tmp_path: Path) -> None:
    code = """
        import os, pathlib, sys
        from nokv.system import files
        with files.scratch_file(pathlib.Path(sys.argv[1])) as (file, path), open(sys.argv[2], "wb") as copy:
            file.write(b"x" * 5000)
            file.flush()
            files.allocate(file.fileno(), 4096, 4096)
            files.allocate(file.fileno(), 0, 10)
            files.sync_data(file.fileno())
            assert files.read_uncached(files.reopen_uncached(file.fileno()), 4096, 4096) == b"x" * 904 + bytes(3192)
            print(files.send_file(copy.fileno(), os.open(path, os.O_RDONLY), 4999, 3))
    """

    assert run_python(code, tmp_path, tmp_path / "copy", form=form) == "3\n"
    assert {path.name: path.read_bytes() for path in tmp_path.iterdir()} == {"copy": b"x\0\0"}


@pytest.mark.parametrize(
    ("failure", "calls"), [(0, "full"), (errno.ENOTSUP, "full fsync"), (errno.EIO, "full Input/output error")]
)
def test_a_portable_sync_asks_the_drive_and_hides_no_failure(failure: int, calls: str) -> None:
    code = """
        import fcntl, os, sys
        def full_sync(fd, command):
            print("full" if command == 51 else command)
            if failure := int(sys.argv[1]):
                raise OSError(failure, os.strerror(failure))
        fcntl.F_FULLFSYNC, fcntl.fcntl, os.fsync = 51, full_sync, lambda fd: print("fsync")
        from nokv.system import files
        assert files.sync_file is files.sync_data
        try:
            files.sync_data(1)
        except OSError as error:
            print(error.strerror)
    """

    assert run_python(code, failure).split() == calls.split()


@both_forms
def test_a_child_survives_requests_before_its_handlers_exist(form: str) -> None:
    code = """
        import os, signal, subprocess, sys
        from nokv.system.children import REQUESTS, child_options
        child = '''if True:
            import signal, sys
            from nokv.system.children import REQUESTS, follow_parent
            sys.stdin.readline()
            for number in REQUESTS:
                signal.signal(number, lambda *_: None)
            follow_parent()
            print(signal.pthread_sigmask(signal.SIG_BLOCK, ()))
        '''
        with child_options(os.environ) as options:
            process = subprocess.Popen([sys.executable, "-c", child], stdin=subprocess.PIPE, **options)
        for number in REQUESTS:
            process.send_signal(number)
        process.communicate(b"\\\\n")
        print(process.returncode, signal.pthread_sigmask(signal.SIG_BLOCK, ()))
    """

    assert run_python(code, form=form).split() == ["set()", "0", "set()"]


@both_forms
def test_processes_agree_about_the_boot_clock_and_the_start_of_a_process(form: str) -> None:
    code = """
        import os, subprocess, sys
        from nokv.system.clocks import boot_ms, boot_s
        from nokv.system.processes import start_time
        other = "import os, nokv.system.clocks as c, nokv.system.processes as p; "
        other += "print(c.boot_ms(), p.start_time(os.getppid()))"
        before_ms = boot_ms()
        other_ms, started = map(int, subprocess.check_output([sys.executable, "-c", other]).split())
        print(before_ms <= other_ms <= boot_s() * 1000, started == start_time(os.getpid()))
    """

    assert run_python(code, form=form) == "True True\n"


def test_the_portable_form_raises_the_limit_of_open_files_only_as_far_as_macos_allows() -> None:
    code = """
        import resource
        from nokv.system.processes import raise_descriptor_limit
        resource.setrlimit = lambda _kind, limits: print(limits[0])
        for limits in ((256, 2**63 - 1), (256, 5000), (65_536, 2**63 - 1)):
            resource.getrlimit = lambda _kind: limits
            raise_descriptor_limit()
    """

    assert run_python(code).split() == ["10240", "5000"]

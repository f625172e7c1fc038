"""An encrypted file returns its content, or fails after any change."""

from pathlib import Path

import pytest

from nokv.backup.errors import BackupDamagedError, BackupRefusedError
from nokv.backup.locations import cipher
from nokv.backup.locations.local import LocalLocation


@pytest.mark.parametrize("size", [0, 15, 16, 33])
def test_a_changed_truncated_extended_or_renamed_file_fails(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, size: int
) -> None:
    monkeypatch.setattr(cipher, "CHUNK_BYTES", 16)
    directory = LocalLocation(tmp_path, cipher.Cipher(bytes(32)))
    (directory / "a").upload(b"x" * size)
    stored = (tmp_path / "a").read_bytes()
    assert ((directory / "a").read()[0], len(stored)) == (b"x" * size, directory.stored_size(size))

    changed = [stored[:at] + bytes([byte ^ 1]) + stored[at + 1 :] for at, byte in enumerate(stored)]
    changed += [stored + b"\0", *(stored[:at] for at in range(len(stored)))]
    for name, content in [("b", stored), *(("a", content) for content in changed)]:
        (tmp_path / name).write_bytes(content)
        with pytest.raises((BackupDamagedError, BackupRefusedError)):
            (directory / name).read()

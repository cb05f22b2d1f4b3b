"""The error for a path that a user names says what is there."""

import pytest

from experiments.data.files.paths import existing


@pytest.mark.parametrize(
    ("path", "kind", "message"),
    [
        ("{}/data", "file", r"data is a folder, but a file is expected. It holds a9a, a9a\.t\.$"),
        ("data/a9a", "folder", "a9a is a file, but a folder is expected"),
        ("{}/other", "file", r"there is no file \S*other\.$"),
        ("other", "folder", "there is no folder other in .* Paths are relative"),
    ],
)
def test_error_describes_what_is_at_the_path(path, kind, message, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "data").mkdir()
    for name in ("a9a.t", "a9a"):
        (tmp_path / "data" / name).touch()
    with pytest.raises(FileNotFoundError, match=message):
        existing(path.format(tmp_path), kind)

"""Notes in a run's record."""

import json
import logging
import pickle
import warnings

import pytest

from experiments.record import records, writing
from experiments.record.diagnostics.notes import Note, NoteLog
from experiments.record.diagnostics.warning_capture import Caught, keep_warnings, listen
from gossip.utils.caveat import Caveat


def test_notes_are_read_back(tmp_path):
    note = Note("at chance", "chance", "warning")
    writing.Writer(tmp_path, writing.make_header({}), notes=[note._asdict()]).finish()
    assert records.read(tmp_path).notes == [note]


@pytest.mark.parametrize(("fields", "expected"), [({}, []), ({"note": "a. b"}, [Note("a. b")])])
def test_note_of_format_6_is_migrated(tmp_path, fields, expected):
    writing.Writer(tmp_path, writing.make_header({}) | {"format": 6} | fields).finish()
    assert records.read(tmp_path).notes == expected


@pytest.mark.parametrize("notes", ["text", ["text"], [{"text": 1, "kind": "", "level": "note"}]])
def test_malformed_notes_are_refused(tmp_path, notes):
    writing.Writer(tmp_path, writing.make_header({})).finish()
    status = tmp_path / records.RUN
    status.write_text(json.dumps(json.loads(status.read_text()) | {"notes": notes}))
    with pytest.raises(ValueError, match="notes must be a list"):
        records.read(tmp_path)


def warn_in_every_way():
    log = logging.getLogger("gossip")
    log.warning(Caveat("worker %d", "format"), 3)
    log.warning("%s", Caveat("as an argument", "argument"))
    log.warning("with an extra", extra={"caveat": "extra"})
    warnings.warn(Caveat("as a warning", "raised"), stacklevel=1)
    log.warning("%(what)s", {"what": "unmarked"})
    return ["format", "argument", "extra", "raised", ""]


@pytest.mark.filterwarnings("default")
def test_caveat_reaches_the_record_however_it_is_raised(tmp_path):
    notes = NoteLog(print)
    with writing.Writer(tmp_path, writing.make_header({})) as writer, keep_warnings(notes):
        notes.store_with(writer.store_notes)
        expected = warn_in_every_way()
        notes.warn(pickle.loads(pickle.dumps(Caveat("as a note", "note"))))
    stored = pickle.loads(pickle.dumps(records.read(tmp_path).notes))
    assert [note._caveat for note in stored] == [*expected, "note"]
    assert stored[0].text == "worker 3"


@pytest.mark.filterwarnings("default")
def test_caveat_survives_being_sent_to_another_process():
    sent = []
    with listen(lambda warning: sent.append(json.dumps(warning))):
        expected = warn_in_every_way()
    assert [Caught(*json.loads(line)).to_note()._caveat for line in sent] == expected

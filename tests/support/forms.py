"""Writes rows as delimited text in a random one of the forms that people save."""

import csv
import gzip
import io


def write(folder, random, names, rows):
    """Write the rows to a file, with the header `names` unless it is None, and return its path."""
    separator = random.choice(",;\t| ")
    comma = separator in ";\t" and random.random() < 0.5
    grouped = separator != " " and random.random() < 0.3

    def cell(value):
        if value is None:
            return random.choice(["?", "NA", "-", "null", "#N/A"])
        if not isinstance(value, float):
            return str(value)
        text = f"{value:,}" if grouped else str(value)
        return text.translate(str.maketrans(".,", ",.")) if comma else text

    trailing = [""] * (separator != " " and random.random() < 0.3)
    lines = [[*map(cell, row), *trailing] for row in rows]
    if names:
        header = [*map(random.choice([str, str.upper, str.title]), names), *random.choice([[], trailing])]
        lines.insert(0, header)
        if random.random() < 0.3:
            lines.insert(random.randrange(2, len(lines)), header)
    lines.insert(random.randrange(len(lines) + 1), [])
    text = io.StringIO()
    text.write(random.choice(["", "# made by a script, in May\n", "% a comment\n", "Results\n\n"]))
    quoting = random.choice([csv.QUOTE_MINIMAL, csv.QUOTE_ALL])
    csv.writer(text, delimiter=separator, quoting=quoting, lineterminator="\n").writerows(lines)
    encoding = random.choice(["utf-8", "utf-8-sig", "utf-16", "utf-8", "utf-32"])
    data = text.getvalue().replace("\n", random.choice(["\n", "\r\n", "\r"])).encode(encoding)
    path = folder / random.choice(["file.csv", "file.txt", "file.csv.gz"])
    path.write_bytes(gzip.compress(data) if path.suffix == ".gz" else data)
    return path


def shuffled(random, names, rows):
    """Return the same names and rows with the columns in a random order."""
    order = random.sample(range(len(names)), len(names))
    return [names[k] for k in order], [[row[k] for k in order] for row in rows]

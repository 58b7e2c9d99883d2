"""Reads the types, examples and test vectors out of the manual's QUIC pages."""

import re
import struct
from pathlib import Path
from typing import NamedTuple

from client import Reader, frame

SRC = Path(__file__).resolve().parents[3] / "src"
PAGES = ["reference/quic.md", "internals/quic-messages.md"]
TEXT = "".join((SRC / "docs" / page).read_text() for page in PAGES)


def table(heading):
    """The rows of the first table after a heading, as dictionaries by column."""
    lines = re.search(r"(^\|.*\n)+", TEXT.split(f"# {heading}\n")[1], re.MULTILINE)[0].splitlines()
    header, _, *rows = ([c.strip(" `") for c in line.split("|")[1:-1]] for line in lines)
    return [dict(zip(header, row, strict=True)) for row in rows]


def read_type(name):
    """A record as [(field, type)], or an enum as {number: (variant, [(field, type)])}."""
    rows = table(f"`{name}`")
    if "Field" in rows[0]:
        return [(row["Field"], row["Type"]) for row in rows]
    return {
        int(row["Number"]): (row["Name"], re.findall(r"(\w+): ([^`]+)", row.get("Fields", "")))
        for row in rows
    }


TYPES = {name: read_type(name) for name in re.findall(r"^### `(\w+)`$", TEXT, re.MULTILINE)}
HELLO_RESPONSE = re.search(r"`HelloResponse`, is a `(.*?)`", TEXT)[1]
EXTENSIBLE = set(re.findall(r"\w+", re.search(r"as a varint:\n\n(.*?)\n\n", TEXT, re.DOTALL)[1]))
OPTIONAL = {
    (name, row["Field"])
    for name in TYPES
    for row in table(f"`{name}`")
    if row.get("Meaning", "").startswith("Optional")
}


def split(text):
    """Splits at the commas that are outside of all brackets."""
    parts, depth = [""], 0
    for char in text:
        depth += (char in "([{<") - (char in ")]}>")
        if char == "," and depth == 0:
            parts.append("")
        else:
            parts[-1] += char
    return [part.strip() for part in parts if part.strip()]


def decode(kind, reader):
    """Decodes a value by the manual's tables, into the notation of its examples."""

    def each(kinds):
        return ",".join(decode(kind, reader) for kind in kinds)

    name, _, arguments = kind.partition("(")
    match [name, *split(arguments[:-1])]:
        case ["u8"]:
            return str(reader.read(1)[0])
        case ["u16" | "u32" | "u64" | "u128"]:
            return str(reader.varint())
        case ["f64"]:
            return str(struct.unpack("<d", reader.read(8))[0])
        case ["bool"]:
            return ["false", "true"][reader.varint()]
        case ["string"]:
            return f'"{reader.string()}"'
        case ["list", item]:
            return f"[{each([item] * reader.varint())}]"
        case ["array", item, count]:
            return f"[{each([item] * int(count))}]"
        case ["option", item]:
            return decode(item, reader) if reader.varint() else "None"
        case ["result", ok, error]:
            return f"Err({each([error])})" if reader.varint() else f"Ok({each([ok])})"
        case ["HelloResponse"]:
            return decode(HELLO_RESPONSE, reader)
    if name not in EXTENSIBLE:
        return decode_fields(name, reader)
    own_bytes = reader.extensible()
    value = decode_fields(name, own_bytes)
    assert not own_bytes.read(), f"the manual lacks a field of {name}"
    return value


def decode_fields(name, reader):
    definition = TYPES[name]
    variant, fields = ("", definition) if type(definition) is list else definition[reader.varint()]
    values = [
        "None" if (name, field) in OPTIONAL and reader.is_empty() else decode(kind, reader)
        for field, kind in fields
    ]
    return f"{variant}({','.join(values)})" if fields else variant


def decode_all(kind, body):
    reader = Reader(body)
    value = decode(kind, reader)
    assert not reader.read(), f"bytes are left over after {value}"
    return value


def golden(pattern):
    """The bytes of the vectors in the matching golden files of all versions, in hexadecimal."""
    files = sorted((SRC.parent / "tests/formats").glob(f"v*/{pattern}.txt"))
    return [line.split()[0] for file in files for line in file.read_text().splitlines()]


def vector_by_variant(kind):
    """Decodes every golden vector of a type, and returns the first of each variant."""
    vectors = {}
    for body in map(bytes.fromhex, golden(f"client/{kind.lower()}")):
        variant = re.search(r"[A-Z]\w+", decode_all(kind, body))[0]
        vectors.setdefault(variant, body)
    return vectors


class Example(NamedTuple):
    kind: str
    value: str
    frame: bytes


def read_examples():
    for block in re.findall(r"^```text\n(.*?)^```", TEXT, re.MULTILINE | re.DOTALL):
        for example in re.split(r"\n(?=\S)", re.sub("#.*", "", block)):
            kind, value, digits = re.fullmatch(r"(\w+) (.*) =(.*)", example, re.DOTALL).groups()
            data = bytes.fromhex(digits)
            yield Example(kind, "".join(value.split()), frame(data) if kind == "Error" else data)


EXAMPLES = list(read_examples())

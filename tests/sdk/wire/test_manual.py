"""The manual's QUIC pages agree with the Rust types."""

import json

import pytest

from client import frame, group, siphash13
from manual import (
    EXAMPLES,
    EXTENSIBLE,
    HELLO_RESPONSE,
    SRC,
    TYPES,
    decode_all,
    golden,
    table,
    vector_by_variant,
)

# A test of ratelimit-core keeps this file current. `tests/formats/description.rs` explains it.
DESCRIPTION = json.loads((SRC.parent / "tests/formats/client-types.json").read_text())
RUST_TYPES = {
    name.removeprefix("Wire"): definition
    for name, definition in DESCRIPTION.items()
    if not name.startswith("client/")
}


def manual_type(shape):
    """Writes a shape in the manual's notation: `["list", "WireUsage"]` is `list(Usage)`."""
    assert shape is not None, "add a golden vector that has a value here"
    if not isinstance(shape, list):
        return str(shape).removeprefix("Wire")
    container, *arguments = shape
    return f"{container}({', '.join(map(manual_type, arguments))})"


def pascal_case(name):
    """Some variants are serialized in snake case, for the sake of JSON."""
    return "".join(word[0].upper() + word[1:] for word in name.split("_"))


def test_the_manual_has_every_type():
    # A close code is in no message. `tests/it/reference/close_codes.rs` checks that table.
    assert TYPES.keys() - {"CloseCode"} == RUST_TYPES.keys()
    assert manual_type(DESCRIPTION["client/hello-response"]["shape"]) == HELLO_RESPONSE


def test_the_manual_lists_the_types_that_have_a_length():
    assert {name for name in RUST_TYPES if "has_length" in RUST_TYPES[name]} == EXTENSIBLE


@pytest.mark.parametrize("name", [name for name in RUST_TYPES if "fields" in RUST_TYPES[name]])
def test_a_record_has_the_fields_of_its_type(name):
    fields = RUST_TYPES[name]["fields"]
    assert TYPES[name] == [(field, manual_type(shape)) for field, shape in fields]


@pytest.mark.parametrize("name", [name for name in RUST_TYPES if "variants" in RUST_TYPES[name]])
def test_an_enum_has_the_variants_of_its_type(name):
    variants = RUST_TYPES[name]["variants"]
    assert list(TYPES[name]) == sorted(map(int, variants))
    for number, (documented_name, documented_fields) in TYPES[name].items():
        variant, fields = variants[str(number)]
        assert documented_name == pascal_case(variant)
        # The manual names the field of a tuple variant, which Rust does not.
        assert documented_fields == [
            (field or documented_fields[0][0], manual_type(shape)) for field, shape in fields
        ]


@pytest.mark.parametrize("example", EXAMPLES, ids=lambda example: example.value[:40])
def test_an_example_is_a_golden_vector_and_decodes_to_its_stated_value(example):
    body = example.frame[4:]
    assert frame(body) == example.frame
    assert decode_all(example.kind, body).replace(" ", "") == example.value
    assert body.hex() in golden("client/*")


@pytest.mark.parametrize(
    ("kind", "enum"), [("Request", "RequestBody"), ("Response", "ResponseBody"), ("Error", "Error")]
)
def test_every_request_response_and_error_has_a_vector_that_the_manual_decodes(kind, enum):
    assert set(vector_by_variant(kind)) == {variant for variant, _ in TYPES[enum].values()}


def test_the_hash_vectors_are_right_and_include_one_from_the_source():
    rows = table("Routing")
    for row in rows:
        digest = siphash13(bytes(range(16)), row["Key"].encode())
        assert (row["Hash, as an integer"], row["Slot"]) == (f"{digest:032x}", str(digest >> 116))
    assert rows[0]["Hash, as an integer"] in golden("derived")


def test_the_client_groups_addresses_as_in_the_table():
    for row in table("IPv6 keys"):
        assert group(row["Key"], 64) == row["Grouped key"]

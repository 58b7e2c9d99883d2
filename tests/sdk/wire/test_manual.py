"""The manual's QUIC pages agree with the Rust source."""

import re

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
    split,
    table,
    vector_by_variant,
)


def rust(*paths):
    """Rust source without comments, attributes, lifetimes, visibility and the prefix `Wire`."""
    text = "".join((SRC / path).read_text() for path in paths)
    text = text.replace("Option<Box<Limits>>", "Option<Vec<RawLimit>>")  # see applied_limits.rs
    text = text.replace("Option<WireCause>", "Option<DenialCause>")  # see known_cause.rs
    text = text.replace('#[serde(with = "as_numbers")] Limit', "RawLimit")  # see denial_cause.rs
    return re.sub(r"//.*|#\[\w+(?s:\(.*?\))?\]|<'a>|&'a |pub(\(crate\))? |\bWire", "", text)


def manual_type(rust_type):
    """Translates a Rust type into the manual's notation."""
    replicas = re.search(r"MAX_ADVERTISED_REPLICAS: usize = (\d+)", rust("core/types/slot.rs"))[1]
    for pattern, replacement in {
        r"Box<(.*)>": r"\1",
        r"\[(\S+); (\w+)\]": r"array(\1, \2)",
        "MAX_ADVERTISED_REPLICAS": replicas,
        "Vec<": "list(",
        "Option<": "option(",
        "Result<": "result(",
        ">": ")",
        r"\b(String|str|Limits)\b": "string",
        "Ipv6Prefix": "u8",
        "CallerId": "u64",
        "NodeId": "u128",
        "RefundTag": "array(u8, 4)",
        "SlotSet": "list(u64)",
    }.items():
        rust_type = re.sub(pattern, replacement, rust_type)
    return rust_type


def rust_fields(text):
    fields = (field.rpartition(": ") for field in split(text))
    return [(name, manual_type(kind)) for name, _, kind in fields]


def rust_types(source):
    types = re.findall(r"^(struct|enum) (\w+) \{(.*?)^\}", source, re.M | re.S)
    return {name: (keyword, body) for keyword, name, body in types}


SOURCE = rust(
    *(f"core/protocol/{name}.rs" for name in ("client", "error", "hello", "listing", "routes")),
    "core/protocol/provisional.rs",
    "core/protocol/usage.rs",
    "core/types/durability.rs",
    "core/policy/key_override.rs",
    "core/policy/override_patch.rs",
    "transport/close.rs",
)
# Only some types of these files are sent.
OTHER_TYPES = rust_types(
    rust("core/policy/limit.rs", "core/policy/calendar.rs", "core/types/slot.rs")
)
RUST_TYPES = rust_types(SOURCE) | {
    name: OTHER_TYPES[name]
    for name in ("RawLimit", "LimitKind", "CalendarPeriod", "Position", "Epoch")
}
RUST_TYPES["DenialCause"] = rust_types(rust("core/policy/denial_cause.rs"))["Compact"]
del RUST_TYPES["ValidPatch"]


def test_the_manual_has_every_type():
    assert TYPES.keys() == RUST_TYPES.keys()
    assert manual_type(re.search("type HelloResponse = (.*);", SOURCE)[1]) == HELLO_RESPONSE


def test_the_manual_lists_the_types_that_have_a_length():
    extensible = set(re.findall(r"^extensible!\((\w+)", SOURCE, re.M))
    assert extensible | {"DenialCause"} == EXTENSIBLE  # see known_cause.rs


@pytest.mark.parametrize("name", RUST_TYPES)
def test_variants_and_fields_have_the_numbers_order_and_types_of_the_source(name):
    keyword, body = RUST_TYPES[name]
    if keyword == "struct":
        assert TYPES[name] == rust_fields(body)
        return
    assert list(TYPES[name]) == list(range(len(split(body))))
    for position, text in enumerate(split(body)):
        pattern = r"(\w+)(?: = (\d+)| ?[({](.*)[)}])?"
        variant, number, fields = re.fullmatch(pattern, text, re.S).groups("")
        documented = TYPES[name][int(number or position)]
        # The manual names the field of a tuple variant, which Rust does not.
        fields = [(field or documented[1][0][0], kind) for field, kind in rust_fields(fields)]
        assert documented == (variant, fields)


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

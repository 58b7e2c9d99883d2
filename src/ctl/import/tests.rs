use serde::Deserialize;

use super::*;

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct Row {
    #[serde(deserialize_with = "fields::key")]
    key: String,
    #[serde(default, deserialize_with = "fields::optional_number")]
    reset_day: Option<u64>,
}

/// Returns each row as `key=reset_day`, or else the first error.
fn read_as(file: impl AsRef<[u8]>, is_literal: bool) -> Result<Vec<String>, String> {
    let source = Source {
        path: Path::new("file"),
        columns: Columns {
            required: &["key"],
            optional: &["reset_day"],
            ignores_others: false,
        },
        is_literal,
        hint: "",
    };
    let mut rows = Vec::new();
    let add = |_, row: Row| {
        rows.push(format!("{}={}", row.key, row.reset_day.unwrap_or(0)));
        Ok(())
    };
    let invalid = source.read(LineReader::new(file.as_ref()), add);
    let errors = invalid.map_err(|error| error.to_string())?.errors;
    errors.into_iter().next().map_or(Ok(rows), Err)
}

fn read(file: impl AsRef<[u8]>) -> Result<Vec<String>, String> {
    read_as(file, false)
}

/// A table of these keys, as our own output has them.
fn exported(keys: &[&str]) -> Vec<u8> {
    let records = ["key"].iter().chain(keys).map(|&key| vec![key.to_owned()]);
    let mut file = Vec::new();
    crate::csv::write(records, &mut file).unwrap();
    file
}

#[test]
fn each_form_of_a_table_gives_the_same_rows() {
    for file in [
        "key,reset_day\n007,2\n\"Acme, Inc.\",\n",
        "key,reset_day\r007,2\r\"Acme, Inc.\",",
        "\"key\",\"reset_day\"\r\r\n\"007\",\"2\"\r\r\n\"Acme, Inc.\",\"\"\r\r\n",
        "sep=;\r\n;\r\nKey;Reset day\r\n007;2,00\r\n;\r\nAcme, Inc.;\r\n;\r\n",
        "#TYPE Customer\nresetDay\tKEY\n2.0\t007\n  \n\tAcme, Inc.\n",
        "key | reset-day\n 007\u{a0}| 2\nAcme, Inc. |\n",
        "key,#name,reset_day,,\n007,\"a \"\"b\"\"\",2,,\n\"Acme, Inc.\",c,,,\n",
        "{\"key\":\"007\",\"reset_day\":2.0}\r{\"key\":\"Acme, Inc.\",\"reset_day\":null}",
    ] {
        assert_eq!(read(file).unwrap(), ["007=2", "Acme, Inc.=0"], "{file:?}");
    }
}

#[test]
#[rustfmt::skip]
fn an_unclear_table_is_refused_with_the_line_and_the_cause() {
    for (file, expected) in [
        (&b"acme,2\n"[..], "line 1: the file must start with a header"),
        (b"\nCustomers,\nkey,reset_day\n", "line 2: the file must start with a header"),
        (b"{\n\"key\": \"a\"\n}\n", "line 1: the file must start with a header"),
        (b"key,billing day\n", "line 1: the column `billing day` is unknown"),
        (b"key,Key\n", "line 1: two columns are named `key`"),
        (b"key,reset_day\r\n\r\na\r\n", "line 3: the row has 1 cell, but the header has 2"),
        (b"key,reset_day\ra,4,200\r", "line 2: the row has 3 cells"),
        (b"key,reset_day,#note\na,4,200,\n", "line 2: the row has 4 cells"),
        (b"key,reset_day,\na,4,200\n", "line 2: the header has no name for column 3"),
        (b"key,#note\na,\"open\nb,c\n", "line 2: a quote is not closed"),
        (b"key,reset_day\n,2\n", "line 2: `key` is empty"),
        (b"key\nJos\xe9\n", "line 2: `key` is not UTF-8"),
        (b"reset_day, key\n2, \"a\"\n", "line 2: the key has quotes"),
        (b"key;reset_day\na;4.000\n", "line 2: `reset_day`: `4.000` is not a whole number"),
        (b"key;reset_day\na;1.23E+06\n", "line 2: `reset_day`: `1.23E+06` is not a whole number"),
        (b"key\na\n1234567890123450000\n9876543210987650\n", "line 3: this key and all other long"),
        (br#"{"key":42.0}"#, "line 1: `key`: expected a string or an integer"),
        (br#"{"key":42,"reset_day":2.5}"#, "line 1: `reset_day`: `2.5` is not a whole number"),
        (br#"{"key":42}{"key":43}"#, "line 1: trailing characters"),
    ] {
        let error = read(file).unwrap_err();
        assert!(error.starts_with(expected), "{error}");
    }
}

#[test]
#[rustfmt::skip]
fn a_key_that_a_spreadsheet_has_changed_is_refused_unless_it_is_literal() {
    for key in [
        "1.23457E+18", "1,2E+11", "42.0", "1,234,567", "1.234.567", "1\u{a0}234", "1-Mar", "Sep-07",
        "01.03.2027", "#N/A", "#NAME?", "#acme", "NULL", "Total", "JosÃ©", "?ukasz", "a\0",
        "a\u{200b}", "'007", "=\"007\"", r"a\\b",
    ] {
        let file = format!("key;reset_day\n{key};2\n");
        let error = read(&file).unwrap_err();
        assert!(error.starts_with("line 2: the key "), "{error}");
        assert!(!error.contains(key), "{error}");
        assert_eq!(read_as(&file, true).unwrap(), [format!("{key}=2")]);
    }
}

#[test]
#[rustfmt::skip]
fn ordinary_keys_survive_our_own_output() {
    let keys = [
        "42", "007", "12e45", "192.168.100.200", "2001:db8::/64", "+4915112345678", "-7", "@ann",
        "=1+1", "'tis", "a;=b", "o'brien@example.com", "José", "田中", "may-7", "/find?q=1",
        "1234567890123450", "1234567890123451",
    ];
    assert_eq!(read(exported(&keys)).unwrap(), keys.map(|key| format!("{key}=0")));
}

#[test]
fn a_key_that_our_own_output_escapes_is_not_taken_for_another() {
    for key in [" acme", "acme\u{a0}", "a\nb", r"a\b", "a\u{202e}"] {
        let error = read(exported(&[key])).unwrap_err();
        assert!(error.contains("may start an escape"), "{error}");
    }
}

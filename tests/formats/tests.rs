//! Frozen files stay as they are, and the checks notice what they should.

use xxhash_rust::xxh3::Xxh3;

use super::*;

/// The checksum of each published version's directory, from `v1` on. Only ever append to it.
const FROZEN: &[u64] = &[0x108e_1c50_f86e_ac6f, 0xf896_fbc3_172d_1400];

/// Adds the fixtures and the vectors' bytes. Meanings are left out, so that fields can be renamed.
fn add_to_checksum(path: &Path, checksum: &mut Xxh3) {
    if path.is_dir() {
        let entries = fs::read_dir(path).unwrap();
        let mut paths: Vec<_> = entries.map(|entry| entry.unwrap().path()).collect();
        paths.sort();
        for path in paths {
            add_to_checksum(&path, checksum);
        }
    } else if path.extension().is_some_and(|extension| extension == "txt") {
        for vector in read(path) {
            checksum.update(&vector.bytes);
        }
    } else {
        checksum.update(&fs::read(path).unwrap());
    }
}

#[test]
fn frozen_versions_are_unchanged() {
    let checksum_of = |directory: PathBuf| {
        let mut checksum = Xxh3::new();
        add_to_checksum(&directory, &mut checksum);
        checksum.digest()
    };
    let checksums: Vec<u64> = versions().map(checksum_of).collect();
    assert!(checksums.starts_with(FROZEN), "{checksums:#x?}: {ADVICE}");
    assert!(
        checksums.len() <= FROZEN.len() + 1,
        "freeze a version before you begin the next: {checksums:#x?}"
    );
}

#[derive(Serialize, Deserialize)]
enum Shape {
    Point,
    Rectangle { width: u8, height: u8 },
}

fn check(digits: &str, json: &str) -> SerdeFormats {
    let vector = Vector {
        bytes: hex::decode(digits).unwrap(),
        meaning: json.to_owned(),
        file: "shapes".into(),
    };
    let formats = SerdeFormats::default();
    formats.check_vector::<Option<Vec<Shape>>>(&vector, decode_exactly);
    formats
}

#[test]
#[should_panic(expected = "the encoding has changed")]
fn swapped_fields_are_noticed() {
    drop(check(
        "0101010304",
        r#"[{"Rectangle":{"height":3,"width":4}}]"#,
    ));
}

#[test]
#[should_panic(expected = "Shape: Rectangle")]
fn a_nested_variant_without_a_vector_is_noticed() {
    check("010100", r#"["Point"]"#).assert_complete();
}

#[test]
#[should_panic(expected = ": Some")]
fn an_option_that_is_always_none_is_noticed() {
    check("00", "null").assert_complete();
}

#[test]
#[should_panic(expected = ": an item")]
fn a_list_that_is_always_empty_is_noticed() {
    check("0100", "[]").assert_complete();
}

#![doc = include_str!("README.md")]

mod coverage;
mod description;
#[cfg(test)]
mod tests;

use std::fs::File;
use std::path::{Path, PathBuf};
use std::{env, fs, io};

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use self::coverage::Coverage;
use self::description::Description;

const ADVICE: &str = "the encoding has changed; see tests/formats/README.md";

/// If this variable is set, a vector whose bytes differ is rewritten instead of failing its test.
const UPDATE_VARIABLE: &str = "RATELIMIT_UPDATE_GOLDEN";

/// One line of a golden file.
#[derive(Debug)]
pub struct Vector {
    /// The encoding.
    pub bytes: Vec<u8>,
    /// What it encodes: a value in JSON, or the name of a case.
    pub meaning: String,
    file: PathBuf,
}

impl Vector {
    /// Asserts that the vector has the bytes that an encoder has produced, or updates it.
    #[track_caller]
    fn assert_matches(&self, encoded: &[u8]) {
        let expected = hex::encode(&self.bytes);
        let actual = hex::encode(encoded);
        if actual != expected && env::var_os(UPDATE_VARIABLE).is_some() {
            self.rewrite(&actual).expect("a golden file is writable");
            return;
        }
        let file = self.file.display();
        assert_eq!(actual, expected, "{file}, {}: {ADVICE}", self.meaning);
    }

    fn rewrite(&self, digits: &str) -> io::Result<()> {
        let old_line = format!("{} {}", hex::encode(&self.bytes), self.meaning);
        let new_line = format!("{digits} {}", self.meaning);
        let _lock = lock_files()?;
        let text = fs::read_to_string(&self.file)?;
        let lines: Vec<&str> = text
            .lines()
            .map(|line| if line == old_line { &new_line } else { line })
            .collect();
        fs::write(&self.file, lines.join("\n") + "\n")
    }
}

/// The directories `v1`, `v2` and so on.
fn versions() -> impl Iterator<Item = PathBuf> {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    (1..=u16::MAX)
        .map(|version| root.join(format!("v{version}")))
        .take_while(|directory| directory.exists())
}

/// Tests run in parallel processes, and several of them may rewrite one file.
fn lock_files() -> io::Result<File> {
    let directory = File::open(env!("CARGO_MANIFEST_DIR"))?;
    directory.lock()?;
    Ok(directory)
}

fn read(path: &Path) -> Vec<Vector> {
    let parse = |line: &str| {
        let (digits, meaning) = line.split_once(' ')?;
        Some(Vector {
            bytes: hex::decode(digits).ok()?,
            meaning: meaning.to_owned(),
            file: path.to_owned(),
        })
    };
    let _lock = lock_files().expect("the golden files can be locked");
    let text = fs::read_to_string(path).expect("a golden file is text");
    text.lines()
        .map(|line| parse(line).unwrap_or_else(|| panic!("not `HEX MEANING`: {line}")))
        .collect()
}

/// Returns the vectors of all versions of `format`, such as `disk/row`, oldest first. The last are
/// those of the invented version, which is never frozen.
pub fn vectors(format: &str) -> Vec<Vector> {
    let invented = Path::new(env!("CARGO_MANIFEST_DIR")).join("invented");
    let vectors: Vec<Vector> = versions()
        .chain([invented])
        .map(|directory| directory.join(format).with_extension("txt"))
        .filter(|path| path.exists())
        .flat_map(|path| read(&path))
        .collect();
    assert!(!vectors.is_empty(), "{format} has no golden file");
    vectors
}

/// Asserts that a hand-written encoder has produced the vector that is named `case`.
#[track_caller]
pub fn assert_golden(format: &str, case: &str, encoded: &[u8]) {
    let vectors = vectors(format);
    let Some(vector) = vectors.iter().find(|vector| vector.meaning == case) else {
        panic!("{format} lacks this line: {} {case}", hex::encode(encoded));
    };
    vector.assert_matches(encoded);
}

fn decode_exactly<T: Deserialize<'static>>(bytes: &'static [u8]) -> Option<T> {
    postcard::from_bytes(bytes).ok()
}

/// Checks the formats that are serde types in postcard's encoding.
#[derive(Debug, Default)]
#[must_use = "call `assert_complete`"]
pub struct SerdeFormats {
    coverage: Coverage,
    description: Description,
}

impl SerdeFormats {
    /// Asserts that each vector of `format` is the encoding of its value as a `T`, and decodes.
    pub fn check<T: Serialize + Deserialize<'static>>(self, format: &str) -> Self {
        self.check_with::<T>(format, decode_exactly)
    }

    /// Like [`Self::check`], for a type that its readers `decode` in another way, such as one whose
    /// last fields may be missing.
    pub fn check_with<T: Serialize + Deserialize<'static>>(
        self,
        format: &str,
        decode: fn(&'static [u8]) -> Option<T>,
    ) -> Self {
        for vector in vectors(format) {
            self.check_vector(&vector, decode);
        }
        self
    }

    /// Like [`Self::check`], and adds `T` to what [`Self::assert_description`] compares.
    pub fn describe<T: Serialize + Deserialize<'static>>(mut self, format: &str) -> Self {
        for vector in vectors(format) {
            let value: T = self.check_vector(&vector, decode_exactly);
            let shape = self.description.trace(&value).expect(format);
            self.description.define(format, json!({"shape": shape}));
        }
        self
    }

    /// Asserts that `file` has the description of the types so far, or updates it.
    #[track_caller]
    pub fn assert_description(self, file: &str) -> Self {
        let path = Path::new(env!("CARGO_MANIFEST_DIR")).join(file);
        let description = self.description.to_json();
        if env::var_os(UPDATE_VARIABLE).is_some() {
            fs::write(&path, &description).expect("a golden file is writable");
        }
        // A variant without a vector would be missing from the description.
        self.assert_complete();
        let is_current = fs::read_to_string(path).is_ok_and(|text| text == description);
        assert!(is_current, "{file} is stale; see tests/formats/README.md");
        self
    }

    /// Returns the vector's value.
    fn check_vector<T: Serialize + Deserialize<'static>>(
        &self,
        vector: &Vector,
        decode: fn(&'static [u8]) -> Option<T>,
    ) -> T {
        let context = format!("{}, {}", vector.file.display(), vector.meaning);
        let encode = |value: &T| postcard::to_vec(value).expect(&context);

        // Some messages borrow from their input, which is therefore leaked.
        let json: Box<Value> = serde_json::from_str(&vector.meaning).expect(&context);
        let stated = T::deserialize(self.coverage.track(Box::leak(json))).expect(&context);
        let bytes: &[u8] = encode(&stated).leak();
        vector.assert_matches(bytes);

        let decoded = decode(bytes).expect(&context);
        assert_eq!(
            encode(&decoded),
            bytes,
            "{context}: decoding has changed it"
        );
        decoded
    }

    /// Asserts that the vectors contain every variant of every enum, at any depth, and a value in
    /// every type of option and list.
    #[track_caller]
    pub fn assert_complete(&self) {
        let missing = self.coverage.missing();
        assert!(
            missing.is_empty(),
            "add vectors for these, as tests/formats/README.md describes: {missing:#?}"
        );
    }
}

//! Recognises keys that a spreadsheet or an export has changed. An import of such a key would
//! succeed, and leave the customer as they were.

use regex::RegexSet;

use crate::csv::remove_formula_guards;

/// What a cell matches, and what has happened to it.
#[rustfmt::skip]
const MANGLED: [(&str, &str); 10] = [
    (r"^[0-9]+([.,][0-9]+)?[Ee][+-][0-9]+$", "is a number in scientific notation"),
    // Four groups with dots are an address.
    (r"^([0-9]+[.,][0-9]+|[0-9]{1,3}(([,'\s][0-9]{3})+|(\.[0-9]{3}){2}))$", "is a number with decimals or separators"),
    (r"^([0-9]{1,2}[-. ]+MONTH(-[0-9]+)?|MONTH[- ][0-9]+|([0-9]{1,2}[./]){2}[0-9]{4})$", "is a date"),
    ("^#", "starts with `#`, like a comment or an error"),
    (r"^(NULL|NaN|\\N)$", "stands for a missing value"),
    (r"^(?i-u:(grand )?total:?)$", "is the label of a sum"),
    (r"[ÂÃ][^[:ascii:]]|â€|\x{fffd}|\?[^=]*$", "has characters that were saved in another encoding"),
    (r"[\p{Cc}\p{Cf}]", "has a control character or an invisible one"),
    // Our own CSV has such escapes, but in `CORP\nick` the backslash is meant as it is.
    (r"\\([\\nrt]|u\{)", "has a backslash that may start an escape"),
    (r#""|^[=‘“]|^'[^-=+@']"#, "has quotes, or is a formula"),
];

const MONTH: &str = "(Jan|Feb|Mar|Apr|May|Jun|Jul|Aug|Sep|Oct|Nov|Dec)";

/// A spreadsheet keeps this many digits of a number, and replaces the others with zeros.
const KEPT_DIGITS: usize = 15;

const ADVICE: &str = "export the keys again as text; if your checks send this key, import its row \
    as JSON Lines";

/// Reads the cells of a table's column `key`. No message quotes a key, because it may be secret.
#[derive(Debug)]
pub(super) struct KeyColumn {
    /// `None` if the user vouches for the keys.
    mangled: Option<RegexSet>,
    long_numbers: LongNumbers,
}

/// The keys that are numbers of more than [`KEPT_DIGITS`]. One in ten may end in a zero by chance,
/// so only all of them together tell whether they were rounded.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum LongNumbers {
    None,
    AllRound { first_line: u64 },
    Exact,
}

impl KeyColumn {
    pub(super) fn new(is_literal: bool) -> Self {
        let patterns = MANGLED.map(|(pattern, _)| pattern.replace("MONTH", MONTH));
        let compile = || RegexSet::new(patterns).expect("the patterns are valid");
        Self {
            mangled: (!is_literal).then(compile),
            long_numbers: LongNumbers::None,
        }
    }

    /// Returns the key that `cell` stands for.
    pub(super) fn read(&mut self, line: u64, cell: &str) -> Result<String, String> {
        if let Some(mangled) = &self.mangled {
            if let Some(index) = mangled.matches(cell).iter().next() {
                let (_, symptom) = MANGLED[index];
                return Err(format!("the key {symptom}; {ADVICE}"));
            }
            self.note_long_number(line, cell);
        }
        Ok(remove_formula_guards(cell))
    }

    fn note_long_number(&mut self, line: u64, cell: &str) {
        if cell.len() <= KEPT_DIGITS || !cell.bytes().all(|byte| byte.is_ascii_digit()) {
            return;
        }
        if cell.trim_end_matches('0').len() > KEPT_DIGITS {
            self.long_numbers = LongNumbers::Exact;
        } else if self.long_numbers == LongNumbers::None {
            self.long_numbers = LongNumbers::AllRound { first_line: line };
        }
    }

    /// Checks what only the whole column shows.
    pub(super) fn finish(&self) -> Result<(), String> {
        match self.long_numbers {
            LongNumbers::AllRound { first_line } => Err(format!(
                "line {first_line}: this key and all other long numbers are rounded to \
                 {KEPT_DIGITS} digits, as a spreadsheet does; {ADVICE}"
            )),
            LongNumbers::None | LongNumbers::Exact => Ok(()),
        }
    }
}

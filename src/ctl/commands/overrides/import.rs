//! `override import`: validates a whole file, and then sets its overrides.

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::io::BufRead;
use std::path::PathBuf;

use ratelimit_client::Client;
use ratelimit_core::api::Error;
use ratelimit_core::api::Key;
use ratelimit_core::policy::{KeyOverride, OverrideLayer, OverridePatch, PolicySet, ValidPatch};
use ratelimit_core::routing::KeyHasher;
use ratelimit_core::types::{MAX_KEY_BYTES, StateId};
use ratelimit_engine::clock;
use serde::Serialize;

use super::line::ExportLine;
use crate::connect::Connector;
use crate::error::CliError;
use crate::format::plural;
use crate::import::{
    Columns, InvalidLines, MAX_REPORTED_LINES, Source, active_policies, request_all,
};
use crate::lines::{self, LineReader};
use crate::output::{self, Output, Page, Render};
use crate::progress::Progress;
use crate::retry::retry;

const HELP: &str = "\
The file is either JSON Lines, as `override export` writes them, or CSV with a header:
  key,tier,reset_day
  acme,pro,15

The other columns are policy, limits, timezone, expires_in_ms, note, key_hash, layer and \
exported_at_ms. To have a column ignored, start its name with `#`. Cells may be separated by \
commas, semicolons, tabs or `|`.

The command first checks the whole file against the active policies, which takes about 160 MB of \
memory per million lines. It imports nothing if a line is invalid, or if two lines set the same \
layer of the same key.

Each line replaces the key's override in one layer (block, temporary or permanent), and leaves the \
other layers as they are. An exported override ends when it would have ended anyway, and is left \
out if that time has passed. In a line without `exported_at_ms`, `expires_in_ms` counts from the \
import.

The command retries its requests during an outage. If the import still fails, it is safe to run it \
again. Do not change the overrides of the same keys while an import is running, because it may \
undo your changes.";

const FORMAT_HINT: &str = r#"start a CSV file with a header such as `policy,key,tier`, or with `key,tier` if you pass --policy; or write one JSON object on each line: {"policy":"api","key":"acme","tier":"pro"}"#;

#[rustfmt::skip]
const COLUMNS: &[&str] = &[
    "policy", "key", "tier", "limits", "reset_day", "timezone", "expires_in_ms", "note", "key_hash",
    "layer", "exported_at_ms",
];

#[derive(Debug, clap::Args)]
#[command(after_help = HELP)]
pub(super) struct ImportArgs {
    /// CSV or JSON Lines with one override per line, or `-` for stdin. It may be compressed with gzip
    file: PathBuf,
    /// Policy of the overrides, if the file does not name it
    #[arg(long, value_name = "NAME")]
    policy: Option<String>,
    /// Accept keys that look like a range or a prefix, or as if a spreadsheet had changed them
    #[arg(long)]
    literal: bool,
    /// Import the valid lines even if other lines are invalid
    ///
    /// A line is invalid, for example, if its policy no longer exists.
    #[arg(long)]
    skip_invalid: bool,
}

impl ImportArgs {
    pub(super) async fn run(self, connector: &Connector, output: Output) -> Result<(), CliError> {
        let reader = lines::open(&self.file).map_err(CliError::usage)?;
        let (policies, hasher) = active_policies(connector).await?;
        let file = self.read(reader, &policies, hasher)?;
        for note in file.notes(&policies) {
            output::eprint_line(&note);
        }
        let advice = "correct the file or the policies";
        file.invalid.report(self.skip_invalid, advice)?;

        let imported = connector
            .with_admin_client(async |client| set_all(client, &file.valid).await)
            .await?;
        Ok(output.print(&ImportOutput {
            imported,
            ended: file.valid.len() as u64 - imported,
            skipped: file.invalid.count,
        })?)
    }

    fn read(
        &self,
        reader: LineReader<impl BufRead>,
        policies: &PolicySet,
        hasher: KeyHasher,
    ) -> Result<ImportFile, CliError> {
        // The first column is the policy.
        let (required, optional) = COLUMNS.split_at(usize::from(self.policy.is_none()));
        let source = Source {
            path: &self.file,
            columns: Columns {
                required,
                optional,
                ignores_others: false,
            },
            is_literal: self.literal,
            hint: FORMAT_HINT,
        };
        let mut file = ImportFile::new(hasher);
        let add = |number, object| file.add(number, &self.complete(object)?, policies);
        file.invalid = source.read(reader, add)?;
        Ok(file)
    }

    /// Adds what the flags say to a line.
    fn complete(&self, mut object: ExportLine) -> Result<ExportLine, String> {
        match (&self.policy, object.policy.as_str()) {
            (None, "") => return Err("the line has no `policy`; add it, or pass --policy".into()),
            (Some(flag), "") => object.policy.clone_from(flag),
            (Some(flag), own) if flag != own => {
                return Err(format!("`policy` is `{own}`, but --policy is `{flag}`"));
            }
            _ => {}
        }
        object.literal |= self.literal;
        Ok(object)
    }
}

/// A line that has been validated. It is kept as JSON, which is a fraction of its parsed size.
#[derive(Debug)]
struct ValidLine {
    number: u64,
    json: Box<[u8]>,
}

impl ValidLine {
    fn parse(&self) -> (ExportLine, OverridePatch) {
        let object = serde_json::from_slice(&self.json).expect("an `ExportLine` wrote it");
        let patch = patch_of(&object).expect("the line was validated");
        (object, patch)
    }

    /// Returns false if the override has ended since its export.
    async fn set(&self, client: &Client) -> Result<bool, Error> {
        let (object, patch) = self.parse();
        let key = match &object.key_hash {
            Some(hash) => Key::Hash(hash.parse().expect("the line was validated")),
            None => Key::Text(&object.key),
        };
        retry(async || {
            let age_ms = object.age_ms(clock::wall_now_ms());
            let mut value = patch.value().clone();
            value.expires_in_ms = value.expires_in_ms.map(|ms| ms.saturating_sub(age_ms));
            if value.expires_in_ms == Some(0) {
                return Ok(false);
            }
            let import = client.import_override(&object.policy, key, value);
            import.literal(true).await.map(|_| true)
        })
        .await
    }
}

#[derive(Debug)]
struct ImportFile {
    hasher: KeyHasher,
    valid: Vec<ValidLine>,
    /// The index in `valid` of the line that sets each layer. Lines are set concurrently, so it would
    /// be undefined which of two for one layer wins.
    index_of_layer: HashMap<LayerId, usize>,
    invalid: InvalidLines,
}

impl ImportFile {
    fn new(hasher: KeyHasher) -> Self {
        Self {
            hasher,
            valid: Vec::new(),
            index_of_layer: HashMap::new(),
            invalid: InvalidLines::default(),
        }
    }

    fn add(
        &mut self,
        number: u64,
        object: &ExportLine,
        policies: &PolicySet,
    ) -> Result<(), String> {
        let patch = patch_of(object)?;
        validate(object, &patch, policies)?;
        let layer = LayerId::new(object, patch.value().layer(), policies, &self.hasher)?;
        match self.index_of_layer.entry(layer) {
            Entry::Occupied(first) => {
                let first = self.valid[*first.get()].number;
                Err(format!("line {first} is for the same key and layer"))
            }
            Entry::Vacant(entry) => {
                entry.insert(self.valid.len());
                let json = serde_json::to_vec(object).map_err(|error| error.to_string())?;
                // A copy has no spare capacity.
                let json = json.as_slice().into();
                self.valid.push(ValidLine { number, json });
                Ok(())
            }
        }
    }

    /// The messages for the first valid lines with a field that has no effect. That is no error,
    /// because a key keeps its reset day and time zone under limits that do not use them.
    fn notes(&self, policies: &PolicySet) -> Vec<String> {
        let progress = Progress::start(|lines| format!("checked {}", plural(lines, "line")));
        let notes = self.valid.iter().filter_map(|line| {
            progress.add(1);
            let (object, patch) = line.parse();
            let valid = validate(&object, &patch, policies).ok()?;
            let reason = valid.apply(&self.layers_of(&object, policies)).err()?;
            Some(format!("note: line {}: {reason}", line.number))
        });
        notes.take(MAX_REPORTED_LINES).collect()
    }

    /// What the file sets for the key of `object`, from the top layer down.
    fn layers_of(&self, object: &ExportLine, policies: &PolicySet) -> Vec<KeyOverride> {
        let value_in = |layer| {
            let id = LayerId::new(object, layer, policies, &self.hasher).ok()?;
            let index = self.index_of_layer.get(&id)?;
            let (_, patch) = self.valid[*index].parse();
            Some(patch.value().clone())
        };
        OverrideLayer::ALL
            .into_iter()
            .filter_map(value_in)
            .collect()
    }
}

fn patch_of(object: &ExportLine) -> Result<OverridePatch, String> {
    let patch = OverridePatch::try_replace(object.value()?)?;
    Ok(patch.literal(object.literal || object.key_hash.is_some()))
}

/// Identifies one layer of one key.
#[derive(Debug, PartialEq, Eq, Hash)]
struct LayerId(StateId, &'static str);

impl LayerId {
    /// Fails for a hash that names no key in this cluster.
    fn new(
        object: &ExportLine,
        layer: OverrideLayer,
        policies: &PolicySet,
        hasher: &KeyHasher,
    ) -> Result<Self, String> {
        let hash = match &object.key_hash {
            Some(hash) => hasher.parse(hash).map_err(|error| error.to_string())?,
            None => hasher.key(&policies.ipv6_prefix.group(&object.key)),
        };
        let id = hash.state_id(hasher.policy(&object.policy));
        Ok(Self(id, layer.as_str()))
    }
}

/// Checks a line as the key's owner checks a command.
fn validate<'a>(
    object: &ExportLine,
    patch: &'a OverridePatch,
    policies: &'a PolicySet,
) -> Result<ValidPatch<'a>, String> {
    let ExportLine { policy, key, .. } = object;
    if object.key_hash.is_some() && !key.is_empty() {
        return Err("a line cannot have both `key` and `key_hash`".to_owned());
    }
    let key = object.key_hash.as_ref().unwrap_or(key);
    if !(1..=MAX_KEY_BYTES).contains(&key.len()) {
        return Err(format!("`key` must have 1 to {MAX_KEY_BYTES} bytes"));
    }
    let Some(configured) = policies.policies.get(policy) else {
        return Err(format!("no policy is named `{policy}`"));
    };
    let is_secret = configured.is_secret(key);
    ValidPatch::new(
        patch,
        policy,
        configured,
        key,
        is_secret,
        policies.ipv6_prefix,
    )
}

/// Returns the number of overrides that were set. The others have ended.
async fn set_all(client: &Client, lines: &[ValidLine]) -> Result<u64, CliError> {
    let requests = lines
        .iter()
        .map(|line| async move { (line.number, line.set(client).await) });
    let mut imported = 0;
    let count = |_, is_set| imported += u64::from(is_set);
    request_all(requests, "imported", "override", count).await?;
    Ok(imported)
}

#[derive(Debug, Serialize)]
struct ImportOutput {
    imported: u64,
    /// The number of overrides that have ended since their export.
    ended: u64,
    /// The number of invalid lines.
    skipped: u64,
}

impl Render for ImportOutput {
    fn render(&self, page: &mut Page) {
        page.line(&format!("imported {}", plural(self.imported, "override")));
        if self.ended > 0 {
            page.line(&format!(
                "left out {} that had ended",
                plural(self.ended, "override")
            ));
        }
        if self.skipped > 0 {
            page.line(&format!("skipped {}", plural(self.skipped, "invalid line")));
        }
    }
}

#[cfg(test)]
mod tests {
    use ratelimit_config::PolicyFile;

    use super::*;

    fn read(text: &str) -> ImportFile {
        let policies = "policy.api = { limit = '1/s', tier.pro = '9/s' }";
        let policies = PolicyFile::parse("f", policies).unwrap().value;
        let arguments = ImportArgs {
            file: PathBuf::new(),
            policy: None,
            literal: false,
            skip_invalid: false,
        };
        let reader = LineReader::new(text.as_bytes());
        let hasher = KeyHasher::new(&[0; 16]);
        arguments.read(reader, &policies, hasher).unwrap()
    }

    #[test]
    #[rustfmt::skip]
    fn an_invalid_line_is_reported_with_its_number() {
        let valid = r#"{"policy":"api","key":"2001:db8::1","limits":"5/s"}"#;
        for (line, expected) in [
            (r#"{"policy":"api""#, "EOF while parsing an object at column"),
            (r#"{"policy":"api","key":"k","teir":"pro"}"#, "unknown field `teir`"),
            (r#"{"key":"k","tier":"pro"}"#, "the line has no `policy`"),
            (r#"{"policy":"api","key":"k","reset_day":300}"#, "`reset_day`: 300 is too large"),
            (r#"{"policy":"api","key":"k"}"#, "the override is empty"),
            (r#"{"policy":"api","key":"k","tier":"pro","layer":"temporary"}"#, "`layer` is `temporary`, but"),
            (r#"{"policy":"api","key":"k","limits":"blocked","automatic":true}"#, "only `block_for`"),
            (r#"{"policy":"api","key":"k","tier":"pro","limits":"1/s"}"#, "an override cannot have both"),
            (r#"{"policy":"api","key":"k","limits":5}"#, "`limits` must be a string or an array"),
            (r#"{"policy":"api","key":"k","limits":["1/month"]}"#, "`month` has no fixed length"),
            (r#"{"policy":"api","key":"","tier":"pro"}"#, "`key` must have 1 to 256 bytes"),
            (r#"{"policy":"a\u001b","key":"k","tier":"pro"}"#, r"no policy is named `a\u{1b}`"),
            (r#"{"policy":"api","key":"k","tier":"gold"}"#, "the policy has no tier named `gold`"),
            (r#"{"policy":"api","key":"k","limits":"blocked","reset_day":3}"#, "reset_day applies only"),
            (r#"{"policy":"api","key":"2001:db8::2","tier":"pro"}"#, "line 1 is for the same key"),
        ] {
            let file = read(&format!("{valid}\n\n{line}\n"));
            assert_eq!((file.valid.len(), file.invalid.count), (1, 1), "{line}");
            let errors = file.invalid.errors;
            assert!(errors[0].starts_with(&format!("line 3: {expected}")), "{errors:?}");
        }
    }

    #[test]
    fn all_invalid_lines_are_counted_but_only_the_first_are_reported() {
        let invalid = read(&"{}\n".repeat(500)).invalid;
        assert_eq!(
            (invalid.count, invalid.errors.len()),
            (500, MAX_REPORTED_LINES)
        );
    }
}

//! `override import`: validates a whole export, and then sets its overrides.

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::io::{self, BufRead};
use std::path::PathBuf;

use futures_util::{StreamExt as _, stream};
use ratelimit_client::Client;
use ratelimit_client::internal::key_hasher;
use ratelimit_config::PolicyFile;
use ratelimit_core::api::Error;
use ratelimit_core::api::Key;
use ratelimit_core::policy::{KeyOverride, OverrideLayer, OverridePatch, PolicySet, ValidPatch};
use ratelimit_core::routing::KeyHasher;
use ratelimit_core::types::{MAX_KEY_BYTES, StateId};
use ratelimit_engine::clock;
use ratelimit_server::cli::progress::{clear_status, eprint_status};
use serde::Serialize;

use super::line::ExportLine;
use crate::connect::Connector;
use crate::error::{CliError, Exit};
use crate::format::{escape, number, plural};
use crate::lines::{self, Line, LineReader, MAX_LINE_BYTES};
use crate::output::{self, Output, Page, Render};
use crate::retry::retry;

const HELP: &str = "\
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

const FORMAT_HINT: &str = r#"write one JSON object on each line, as `override export` does: {"policy":"api","key":"203.0.113.7","limits":["blocked"]} or {"policy":"api","key":"acme","tier":"pro"}"#;

/// Each request waits for a sync, which concurrent requests share.
const MAX_IN_FLIGHT: usize = 256;

/// The file is held in memory. This many lines take about 3 GiB.
const MAX_LINES: u64 = 1 << 24;

/// Further invalid lines are only counted.
const MAX_REPORTED_LINES: usize = 20;

/// The import stops after this many failures. A few may be due to single keys, but so many mean
/// that the cluster is unavailable.
const MAX_FAILURES: usize = 100;

#[derive(Debug, clap::Args)]
#[command(after_help = HELP)]
pub(super) struct ImportArgs {
    /// File with one override per line, or `-` for stdin. It may be compressed with gzip
    file: PathBuf,
    /// Import the valid lines even if other lines are invalid
    ///
    /// A line is invalid, for example, if its policy no longer exists.
    #[arg(long)]
    skip_invalid: bool,
}

impl ImportArgs {
    pub(super) async fn run(self, connector: &Connector, output: Output) -> Result<(), CliError> {
        let reader = lines::open(&self.file).map_err(CliError::usage)?;
        let (active, hasher) = connector
            .with_admin(async |admin| {
                let active = admin.policy_file().await;
                active.map(|active| (active, key_hasher(admin)))
            })
            .await?;
        let policies = PolicyFile::parse_stored("the active policies", &active.text)
            .map_err(CliError::internal)?
            .value;

        let file = ImportFile::read(reader, &policies, hasher).map_err(|error| {
            let context = format!("cannot read {}", self.file.display());
            CliError::usage(anyhow::Error::new(error).context(context))
        })?;
        if file.invalid > 0 && !file.has_json_object {
            let message = format!(
                "{} is not in the JSON Lines format; nothing was imported",
                self.file.display()
            );
            return Err(CliError::message(Exit::Negative, message).hint(FORMAT_HINT));
        }
        for message in file.notes(&policies).iter().chain(&file.errors) {
            output::eprint_line(message);
        }
        if file.invalid > 0 && !self.skip_invalid {
            let lines = plural(file.invalid, "invalid line");
            let message = format!("the file has {lines}; nothing was imported");
            let hint = "correct the file or the policies, or pass --skip-invalid";
            return Err(CliError::message(Exit::Negative, message).hint(hint));
        }

        let imported = connector
            .with_admin_client(async |client| set_all(client, &file.valid).await)
            .await?;
        Ok(output.print(&ImportOutput {
            imported,
            ended: file.valid.len() as u64 - imported,
            skipped: file.invalid,
        })?)
    }
}

/// A line that has been validated. It is kept as text, which is a fraction of its parsed size.
#[derive(Debug)]
struct ValidLine {
    number: u64,
    json: Box<[u8]>,
}

impl ValidLine {
    fn parse(&self) -> (ExportLine, OverridePatch) {
        parse(&self.json).expect("the line was validated")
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
    invalid: u64,
    /// The messages for the first invalid lines.
    errors: Vec<String>,
    /// If no line is a JSON object, the file has another format, such as CSV.
    has_json_object: bool,
}

impl ImportFile {
    fn read(
        mut reader: LineReader<impl BufRead>,
        policies: &PolicySet,
        hasher: KeyHasher,
    ) -> io::Result<Self> {
        let mut file = Self {
            hasher,
            valid: Vec::new(),
            index_of_layer: HashMap::new(),
            invalid: 0,
            errors: Vec::new(),
            has_json_object: false,
        };
        let mut number = 0;
        while let Some(line) = reader.next()? {
            number += 1;
            if number > MAX_LINES {
                let message = format!("it has more than {MAX_LINES} lines; import it in parts");
                return Err(io::Error::other(message));
            }
            let Line::Text(json) = line else {
                file.reject(number, &format!("longer than {MAX_LINE_BYTES} bytes"));
                continue;
            };
            if json.trim_ascii().is_empty() {
                continue;
            }

            let line = json.trim_ascii();
            file.has_json_object |= line.starts_with(b"{") && line.ends_with(b"}");
            if let Err(reason) = file.add(number, json, policies) {
                file.reject(number, &reason);
            }
        }
        Ok(file)
    }

    fn add(&mut self, number: u64, json: &[u8], policies: &PolicySet) -> Result<(), String> {
        let (object, patch) = parse(json)?;
        validate(&object, &patch, policies)?;
        let layer = LayerId::new(&object, patch.value().layer(), policies, &self.hasher)?;
        match self.index_of_layer.entry(layer) {
            Entry::Occupied(first) => {
                let first = self.valid[*first.get()].number;
                Err(format!("line {first} is for the same key and layer"))
            }
            Entry::Vacant(entry) => {
                entry.insert(self.valid.len());
                let json = json.into();
                self.valid.push(ValidLine { number, json });
                Ok(())
            }
        }
    }

    /// The messages for the first valid lines with a field that has no effect. That is no error,
    /// because a key keeps its reset day and time zone under limits that do not use them.
    fn notes(&self, policies: &PolicySet) -> Vec<String> {
        let notes = self.valid.iter().filter_map(|line| {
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

    fn reject(&mut self, number: u64, reason: &str) {
        self.invalid += 1;
        if self.errors.len() < MAX_REPORTED_LINES {
            self.errors
                .push(format!("line {number}: {}", escape(reason)));
        }
    }
}

fn parse(json: &[u8]) -> Result<(ExportLine, OverridePatch), String> {
    let object: ExportLine = serde_json::from_slice(json)
        .map_err(|error| error.to_string().replace(" at line 1 column", " at column"))?;
    let patch = OverridePatch::try_replace(object.value()?)?
        .literal(object.literal || object.key_hash.is_some());
    Ok((object, patch))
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
    let mut results = stream::iter(lines)
        .map(|line| async move { (line.number, line.set(client).await) })
        .buffer_unordered(MAX_IN_FLIGHT);
    let total = plural(lines.len() as u64, "override");
    let progress = |done: u64| format!("imported {} of {total}", number(done));

    let mut done = 0_u64;
    let mut failures = Vec::new();
    while failures.len() < MAX_FAILURES
        && let Some((line, result)) = results.next().await
    {
        match result {
            Ok(is_set) => done += u64::from(is_set),
            Err(error) => failures.push((line, error)),
        }
        if done > 0 && done.is_multiple_of(1000) {
            eprint_status(&progress(done));
        }
    }
    clear_status();

    failures.sort_by_key(|&(line, _)| line);
    for (line, error) in &failures {
        output::eprint_line(&format!("line {line}: {error}"));
    }
    match failures.into_iter().next() {
        None => Ok(done),
        Some((_, error)) => {
            let hint = format!("{}; it is safe to repeat the import", progress(done));
            Err(CliError::from(error).hint(hint))
        }
    }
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
    use super::*;

    fn read(text: &str) -> ImportFile {
        let policies = "policy.api = { limit = '1/s', tier.pro = '9/s' }";
        let policies = PolicyFile::parse("f", policies).unwrap().value;
        ImportFile::read(
            LineReader::new(text.as_bytes()),
            &policies,
            KeyHasher::new(&[0; 16]),
        )
        .unwrap()
    }

    #[test]
    #[rustfmt::skip]
    fn an_invalid_line_is_reported_with_its_number() {
        let valid = r#"{"policy":"api","key":"2001:db8::1","limits":"5/s"}"#;
        for (line, expected) in [
            (r#"{"policy":"api""#, "EOF while parsing an object at column"),
            (r#"{"policy":"api","key":"k","teir":"pro"}"#, "unknown field `teir`"),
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
            assert_eq!((file.valid.len(), file.invalid), (1, 1), "{line}");
            assert!(file.errors[0].starts_with(&format!("line 3: {expected}")), "{:?}", file.errors);
        }
    }

    #[test]
    fn all_invalid_lines_are_counted_but_only_the_first_are_reported() {
        let file = read(&"x\n".repeat(500));
        assert_eq!((file.invalid, file.errors.len()), (500, MAX_REPORTED_LINES));
    }
}

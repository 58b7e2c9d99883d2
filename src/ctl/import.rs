//! What the imports of overrides and of usage share. Each validates a whole file of JSON Lines, and
//! only then sends a request for each line.

use std::io::{self, BufRead};
use std::path::Path;

use futures_util::{StreamExt as _, stream};
use ratelimit_client::internal::key_hasher;
use ratelimit_config::PolicyFile;
use ratelimit_core::api::Error;
use ratelimit_core::policy::PolicySet;
use ratelimit_core::routing::KeyHasher;
use serde::de::DeserializeOwned;

use crate::connect::Connector;
use crate::error::{CliError, Exit};
use crate::format::{escape, number, plural};
use crate::lines::{Line, LineReader, MAX_LINE_BYTES};
use crate::output::eprint_line;
use crate::progress::Progress;

/// Each request waits for a sync, which concurrent requests share.
const MAX_IN_FLIGHT: usize = 256;

/// The file is held in memory. This many lines take about 3 GiB.
const MAX_LINES: u64 = 1 << 24;

/// Further invalid lines are only counted.
pub(crate) const MAX_REPORTED_LINES: usize = 20;

/// The import stops after this many failures. A few may be due to single keys, but so many mean
/// that the cluster is unavailable.
const MAX_FAILURES: usize = 100;

/// The lines of a file that cannot be imported.
#[derive(Debug, Default)]
pub(crate) struct InvalidLines {
    pub(crate) count: u64,
    /// The messages for the first of them.
    pub(crate) errors: Vec<String>,
    /// If no line is a JSON object, the file has another format, such as CSV.
    has_json_object: bool,
}

impl InvalidLines {
    /// Passes each line that is not blank to `add`, with its number.
    pub(crate) fn find(
        mut reader: LineReader<impl BufRead>,
        mut add: impl FnMut(u64, &[u8]) -> Result<(), String>,
    ) -> io::Result<Self> {
        let progress = Progress::start(|lines| format!("read {}", plural(lines, "line")));
        let mut invalid = Self::default();
        let mut number = 0;
        while let Some(line) = reader.next()? {
            number += 1;
            progress.add(1);
            if number > MAX_LINES {
                let message = format!("it has more than {MAX_LINES} lines; import it in parts");
                return Err(io::Error::other(message));
            }
            let Line::Text(json) = line else {
                invalid.add(number, &format!("longer than {MAX_LINE_BYTES} bytes"));
                continue;
            };
            let line = json.trim_ascii();
            if line.is_empty() {
                continue;
            }

            invalid.has_json_object |= line.starts_with(b"{") && line.ends_with(b"}");
            if let Err(reason) = add(number, json) {
                invalid.add(number, &reason);
            }
        }
        Ok(invalid)
    }

    pub(crate) fn add(&mut self, number: u64, reason: &str) {
        self.count += 1;
        if self.errors.len() < MAX_REPORTED_LINES {
            self.errors
                .push(format!("line {number}: {}", escape(reason)));
        }
    }

    /// Fails with the `hint` if the file is not in the JSON Lines format at all.
    pub(crate) fn refuse_other_format(&self, path: &Path, hint: &str) -> Result<(), CliError> {
        if self.count == 0 || self.has_json_object {
            return Ok(());
        }
        let path = path.display();
        let message = format!("{path} is not in the JSON Lines format; nothing was imported");
        Err(CliError::message(Exit::Negative, message).hint(hint))
    }

    /// Prints the first invalid lines. Fails with the `advice`, unless they may be skipped.
    pub(crate) fn report(&self, may_skip: bool, advice: &str) -> Result<(), CliError> {
        for message in &self.errors {
            eprint_line(message);
        }
        if self.count == 0 || may_skip {
            return Ok(());
        }
        let lines = plural(self.count, "invalid line");
        let message = format!("the file has {lines}; nothing was imported");
        let hint = format!("{advice}, or pass --skip-invalid");
        Err(CliError::message(Exit::Negative, message).hint(hint))
    }
}

/// Returns what is needed to validate a line as a node would.
pub(crate) async fn active_policies(
    connector: &Connector,
) -> Result<(PolicySet, KeyHasher), CliError> {
    let (active, hasher) = connector
        .with_admin(async |admin| {
            let active = admin.policy_file().await;
            active.map(|active| (active, key_hasher(admin)))
        })
        .await?;
    let policies = PolicyFile::parse_stored("the active policies", &active.text)
        .map_err(CliError::internal)?;
    Ok((policies.value, hasher))
}

pub(crate) fn read_error(path: &Path, error: io::Error) -> CliError {
    let context = format!("cannot read {}", path.display());
    CliError::usage(anyhow::Error::new(error).context(context))
}

/// Parses one line. The error is a message for the user.
pub(crate) fn parse_line<T: DeserializeOwned>(json: &[u8]) -> Result<T, String> {
    serde_json::from_slice(json)
        .map_err(|error| error.to_string().replace(" at line 1 column", " at column"))
}

/// Runs the request of each line, many at once, and passes their results to `finish`. Each request
/// returns the number of its line too. Progress reads like `imported 5 of 9 overrides`, with that
/// `verb` and `noun`.
pub(crate) async fn request_all<T>(
    requests: impl ExactSizeIterator<Item = impl Future<Output = (u64, Result<T, Error>)>>,
    verb: &'static str,
    noun: &str,
    mut finish: impl FnMut(u64, T),
) -> Result<(), CliError> {
    let total = plural(requests.len() as u64, noun);
    let describe = move |done| format!("{verb} {} of {total}", number(done));
    let progress = Progress::start(describe.clone());

    let mut results = stream::iter(requests).buffer_unordered(MAX_IN_FLIGHT);
    let mut done = 0;
    let mut failures = Vec::new();
    while failures.len() < MAX_FAILURES
        && let Some((line, result)) = results.next().await
    {
        match result {
            Ok(value) => {
                finish(line, value);
                done += 1;
                progress.add(1);
            }
            Err(error) => failures.push((line, error)),
        }
    }
    drop(progress);

    failures.sort_by_key(|&(line, _)| line);
    for (line, error) in &failures {
        eprint_line(&format!("line {line}: {error}"));
    }
    match failures.into_iter().next() {
        None => Ok(()),
        Some((_, error)) => {
            let hint = format!("{}; it is safe to repeat the import", describe(done));
            Err(CliError::from(error).hint(hint))
        }
    }
}

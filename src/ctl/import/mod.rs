//! What the imports of overrides and of usage share. Each validates a whole file of CSV or JSON
//! Lines, and only then sends a request for each line.

mod csv_reader;
pub(crate) mod fields;
mod file_format;
mod key_column;
#[cfg(test)]
mod tests;

use std::io::{self, BufRead};
use std::path::Path;

use futures_util::{StreamExt as _, stream};
use ratelimit_client::internal::key_hasher;
use ratelimit_config::PolicyFile;
use ratelimit_core::api::Error;
use ratelimit_core::policy::PolicySet;
use ratelimit_core::routing::KeyHasher;
use serde::de::DeserializeOwned;

pub(crate) use self::csv_reader::Columns;
use self::file_format::Format;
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

/// How an import reads its file.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Source<'a> {
    pub(crate) path: &'a Path,
    pub(crate) columns: Columns,
    /// Accepts the keys of a table even if they look as if a spreadsheet had changed them.
    pub(crate) is_literal: bool,
    /// Says what the file should look like.
    pub(crate) hint: &'a str,
}

impl Source<'_> {
    /// Passes each line that is not empty to `add`, with its number.
    pub(crate) fn read<T: DeserializeOwned>(
        self,
        mut reader: LineReader<impl BufRead>,
        mut add: impl FnMut(u64, T) -> Result<(), String>,
    ) -> Result<InvalidLines, CliError> {
        let progress = Progress::start(|lines| format!("read {}", plural(lines, "line")));
        let mut invalid = InvalidLines::default();
        let mut format: Option<Format> = None;
        let mut number = 0;
        while let Some(line) = reader.next().map_err(|error| self.read_error(error))? {
            number += 1;
            progress.add(1);
            if number > MAX_LINES {
                let message = format!("it has more than {MAX_LINES} lines; import it in parts");
                return Err(self.read_error(io::Error::other(message)));
            }
            let Line::Text(line) = line else {
                let reason = format!("longer than {MAX_LINE_BYTES} bytes");
                if format.is_none() {
                    return Err(self.other_format(number, &reason));
                }
                invalid.add(number, &reason);
                continue;
            };
            if line.trim_ascii().is_empty() {
                continue;
            }

            let is_first = format.is_none();
            if is_first {
                format = Format::detect(line, self.columns, self.is_literal)
                    .map_err(|reason| self.other_format(number, &reason))?;
            }
            let result = match &mut format {
                None => continue,
                Some(Format::Csv(_)) if is_first => continue,
                Some(format) => format.parse(number, line),
            };
            let added = result.and_then(|value| value.map_or(Ok(()), |value| add(number, value)));
            if let Err(reason) = added {
                invalid.add(number, &reason);
            }
        }
        if let Some(Format::Csv(table)) = format {
            table.finish().map_err(|reason| refusal(&reason))?;
        }
        Ok(invalid)
    }

    fn other_format(self, number: u64, reason: &str) -> CliError {
        refusal(&format!("line {number}: {}", escape(reason))).hint(self.hint)
    }

    fn read_error(self, error: io::Error) -> CliError {
        let context = format!("cannot read {}", self.path.display());
        CliError::usage(anyhow::Error::new(error).context(context))
    }
}

fn refusal(reason: &str) -> CliError {
    CliError::message(Exit::Negative, format!("{reason}; nothing was imported"))
}

/// The lines of a file that cannot be imported.
#[derive(Debug, Default)]
pub(crate) struct InvalidLines {
    pub(crate) count: u64,
    /// The messages for the first of them.
    pub(crate) errors: Vec<String>,
}

impl InvalidLines {
    pub(crate) fn add(&mut self, number: u64, reason: &str) {
        self.count += 1;
        if self.errors.len() < MAX_REPORTED_LINES {
            self.errors
                .push(format!("line {number}: {}", escape(reason)));
        }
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
        let hint = format!("{advice}, or pass --skip-invalid");
        Err(refusal(&format!("the file has {lines}")).hint(hint))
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

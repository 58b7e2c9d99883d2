//! Loads all requests of an access log into memory.

use std::collections::{BTreeMap, HashMap};
use std::path::Path;
use std::sync::Arc;

use ratelimit_presentation::cli::progress::clear_status;

use super::access_log::LineParser;
use crate::error::{CliError, Exit};
use crate::format::{escape_truncated, plural};
use crate::lines::{self, Line, MAX_LINE_BYTES, OpenError};
use crate::output;
use crate::progress::Progress;

/// This many requests take 2 GiB.
const MAX_REQUESTS: usize = 1 << 27;

/// This many keys take about another 2 GiB.
const MAX_KEYS: u32 = 1 << 24;

/// The number of skipped lines that are quoted on stderr.
const MAX_SKIPPED_EXAMPLES: usize = 3;

#[derive(Debug, Clone, Copy)]
pub(super) struct CompactRequest {
    pub(super) unix_ms: u64,
    /// An index into [`Traffic::keys`].
    pub(super) key_index: u32,
}

#[derive(Debug, Default)]
pub(super) struct Traffic {
    requests: Vec<CompactRequest>,
    keys: Vec<Arc<str>>,
    key_indices: HashMap<Arc<str>, u32>,
    /// The number of requests in each log format.
    formats: BTreeMap<&'static str, u64>,
    /// The number of requests whose key may be the address of a proxy.
    from_possible_proxies: usize,
    skipped_lines: u64,
    skipped_examples: Vec<String>,
}

impl Traffic {
    /// Reads the log at `path`, or stdin for `-`. A read error after the first line is a warning.
    pub(super) fn read(path: &Path, parser: &LineParser) -> Result<Self, CliError> {
        let mut lines = lines::open(path).map_err(open_error)?;
        let mut traffic = Self::default();
        let progress = Progress::start(|lines| format!("read {}", plural(lines, "line")));
        for number in 1_u64.. {
            match lines.next() {
                Ok(None) => break,
                // CloudFront starts each file with comments.
                Ok(Some(Line::Text([] | [b'#', ..]))) => {}
                Ok(Some(Line::Text(line))) => match parser.parse(line) {
                    Ok(request) => {
                        *traffic.formats.entry(request.format).or_default() += 1;
                        traffic.from_possible_proxies += usize::from(request.may_be_proxy);
                        traffic.add(request.unix_ms, &request.key)?;
                    }
                    Err(error) => traffic.skip(|| {
                        let line = escape_truncated(&String::from_utf8_lossy(line), 60);
                        format!("line {number}: {error}: {line}")
                    }),
                },
                Ok(Some(Line::TooLong)) => {
                    traffic.skip(|| format!("line {number}: longer than {MAX_LINE_BYTES} bytes"));
                }
                Err(source) if number == 1 => {
                    let path = path.display().to_string();
                    return Err(open_error(OpenError::Io { path, source }));
                }
                Err(error) => {
                    clear_status();
                    output::eprint_line(&format!(
                        "warning: cannot read {} past line {}: {error}; ignoring the rest",
                        path.display(),
                        number - 1
                    ));
                    break;
                }
            }
            progress.add(1);
        }
        traffic.sort();
        Ok(traffic)
    }

    #[cfg(test)]
    pub(super) fn from_requests(requests: &[(u32, &str)]) -> Self {
        let mut traffic = Self::default();
        for &(second, key) in requests {
            traffic.add(u64::from(second) * 1000, key).unwrap();
        }
        traffic.sort();
        traffic
    }

    /// Returns the requests sorted by time. Those with the same time keep their order in the log.
    pub(super) fn requests(&self) -> &[CompactRequest] {
        &self.requests
    }

    /// Returns the distinct keys in order of first appearance.
    pub(super) fn keys(&self) -> &[Arc<str>] {
        &self.keys
    }

    pub(super) const fn formats(&self) -> &BTreeMap<&'static str, u64> {
        &self.formats
    }

    pub(super) const fn skipped_lines(&self) -> u64 {
        self.skipped_lines
    }

    /// Prints the number of skipped lines and a few examples to stderr.
    pub(super) fn report_skipped_lines(&self) {
        if self.skipped_lines == 0 {
            return;
        }
        let count = plural(self.skipped_lines, "line");
        output::eprint_line(&format!("{count} skipped, starting with:"));
        for example in &self.skipped_examples {
            output::eprint_line(&format!("  {example}"));
        }
    }

    /// Warns if most requests may have been counted under the address of a proxy.
    pub(super) fn report_possible_proxies(&self) {
        if self.from_possible_proxies > self.requests.len() / 2 {
            output::eprint_line(
                "warning: most requests come from a private address, or from one that passed on \
                 another client's, so a load balancer or a CDN may be counted as one client\n\
                 hint: log X-Forwarded-For, and pass the number of proxies in front of the server \
                 as --trusted-proxies; if there are none, pass 0",
            );
        }
    }

    fn add(&mut self, unix_ms: u64, key: &str) -> Result<(), CliError> {
        if self.requests.len() == MAX_REQUESTS {
            let message = format!("the log has more than {MAX_REQUESTS} requests");
            return Err(CliError::message(Exit::Usage, message).hint("replay it in parts"));
        }
        let key_index = self.intern(key)?;
        self.requests.push(CompactRequest { unix_ms, key_index });
        Ok(())
    }

    /// Returns the index of `key`, which is added if it is new.
    fn intern(&mut self, key: &str) -> Result<u32, CliError> {
        if let Some(&index) = self.key_indices.get(key) {
            return Ok(index);
        }

        let index = u32::try_from(self.keys.len()).unwrap_or(MAX_KEYS);
        if index >= MAX_KEYS {
            let message = format!("the log has more than {MAX_KEYS} keys");
            let hint = "replay it in parts, or choose a different --by";
            return Err(CliError::message(Exit::Usage, message).hint(hint));
        }
        let key = Arc::<str>::from(key);
        self.keys.push(Arc::clone(&key));
        self.key_indices.insert(key, index);
        Ok(index)
    }

    fn skip(&mut self, describe: impl FnOnce() -> String) {
        self.skipped_lines += 1;
        if self.skipped_examples.len() < MAX_SKIPPED_EXAMPLES {
            self.skipped_examples.push(describe());
        }
    }

    /// Servers log a request when it ends but with its start time, so logs are not in order.
    fn sort(&mut self) {
        self.requests.sort_by_key(|request| request.unix_ms);
    }
}

fn open_error(error: OpenError) -> CliError {
    if let OpenError::Compressed { path, program } = &error {
        let hint = format!("{program} -dc {path} | ratelimitctl policy replay - …");
        return CliError::usage(error).hint(hint);
    }
    CliError::usage(error)
}

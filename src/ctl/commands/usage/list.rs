//! `usage POLICY`: lists the keys of a policy, the fullest first.

use clap::builder::{PossibleValuesParser, TypedValueParser as _};
use ratelimit_client::Client;
use ratelimit_core::api::{Error, KeyBackend as _, UsageFilter, usage_entry};
use ratelimit_core::policy::LimitKind;
use ratelimit_core::protocol::call;
use ratelimit_core::protocol::listing::{
    ListEntry, ListFilter, ListRequest, WireUsageEntry, counts_towards_share, highest_share,
};
use ratelimit_presentation::json::{KeyUsageBody, LimitUsage};
use serde::{Serialize, Serializer};
use strum::VariantArray;

use super::describe;
use crate::connect::{Connector, REQUEST_TIMEOUT};
use crate::error::CliError;
use crate::format::{duration, escape_key, number, or_blank, percent, plural};
use crate::output::{Output, Page, Render, Table};
use crate::progress::Progress;
use crate::retry::retry;

/// How many keys a table shows.
const MAX_TABLE_KEYS: usize = 100;

const CSV_HEADER: &str =
    "policy,key,tier,type,window_ms,limit,used,remaining,share,reset_after_ms,resets_at_ms,quota";

#[derive(Debug, clap::Args)]
pub(super) struct ListArgs {
    /// List only the keys that have used at least this much of a limit, such as 80%
    #[arg(long, value_name = "PERCENT", value_parser = parse_percent)]
    #[arg(conflicts_with_all = ["key", "key_hash"])]
    above: Option<f64>,
    /// List only the limits of this type
    #[arg(
        long = "type",
        value_name = "TYPE",
        value_parser = PossibleValuesParser::new(LimitKind::VARIANTS.iter().map(<&str>::from))
            .try_map(|name| LimitKind::from_name(&name).ok_or("unknown type")),
        conflicts_with_all = ["key", "key_hash"]
    )]
    kind: Option<LimitKind>,
}

/// Returns 0.8 for `80%`. The sign is required, because `0.8` or `1` could mean either.
fn parse_percent(text: &str) -> Result<f64, &'static str> {
    const SYNTAX: &str = "expected a percentage, such as 80%";
    let digits = text.strip_suffix('%').ok_or(SYNTAX)?.trim();
    // Dividing by 100 would round a second time, and could exclude a key of exactly this share.
    let share: f64 = format!("{digits}e-2").parse().map_err(|_| SYNTAX)?;
    (share >= 0.0).then_some(share).ok_or(SYNTAX)
}

impl ListArgs {
    /// Prints nothing unless the list is complete.
    pub(super) async fn run(
        self,
        policy: String,
        connector: &Connector,
        output: Output,
    ) -> Result<(), CliError> {
        let filter = UsageFilter {
            policy,
            min_share: self.above.unwrap_or(0.0),
            kind: self.kind,
        };
        let max_keys = output.is_table().then_some(MAX_TABLE_KEYS);
        let keys = connector
            .with_admin_client(async |client| Listing::read(client, filter, max_keys).await)
            .await?;
        Ok(output.print(&ListOutput { keys })?)
    }
}

/// A key in about 120 bytes, so that millions can be sorted.
#[derive(Debug)]
struct PackedKey {
    share: f64,
    key: Box<str>,
    /// The rest of its entry, as on the wire.
    packed: Box<[u8]>,
}

impl PackedKey {
    fn new(filter: &UsageFilter, mut entry: WireUsageEntry) -> Self {
        entry
            .limits
            .retain(|usage| counts_towards_share(filter, usage.kind));
        let key = std::mem::take(&mut entry.key).into();
        let share = highest_share(filter, &entry.limits);
        let packed = postcard::to_vec(&entry).expect("the entry came from the wire");
        Self {
            share,
            key,
            // A copy has no spare capacity.
            packed: packed.as_slice().into(),
        }
    }

    fn unpack(&self, filter: &UsageFilter) -> KeyUsageBody {
        let entry = WireUsageEntry {
            key: self.key.to_string(),
            ..postcard::from_bytes(&self.packed).expect("`new` has packed the entry")
        };
        let entry = usage_entry(filter, ListEntry::Usage(entry)).expect("it is an entry of usage");
        KeyUsageBody::new(&filter.policy, entry)
    }
}

/// The keys that match a filter, the fullest first.
#[derive(Debug)]
struct Listing {
    filter: UsageFilter,
    keys: Vec<PackedKey>,
    /// Includes the keys that were not kept.
    total: usize,
}

impl Listing {
    /// Keeps only the fullest `max_keys`, if that is given.
    async fn read(
        client: &Client,
        filter: UsageFilter,
        max_keys: Option<usize>,
    ) -> Result<Self, Error> {
        let progress = Progress::start(|keys| format!("read {}", plural(keys, "key")));
        let mut request = ListRequest {
            filter: ListFilter::Usage(filter.clone()),
            cursor: None,
        };
        let mut listing = Self {
            filter,
            keys: Vec::new(),
            total: 0,
        };
        loop {
            let read_page = async || -> Result<_, Error> {
                let call = call::key::list(request.clone());
                let response = client.execute(call.request(), REQUEST_TIMEOUT).await?;
                Ok(call.result(response)?)
            };
            let (entries, next) = retry(read_page).await?;
            progress.add(entries.len());
            listing.total += entries.len();
            for entry in entries {
                let ListEntry::Usage(entry) = entry else {
                    return Err(Error::UnexpectedResponse);
                };
                listing.keys.push(PackedKey::new(&listing.filter, entry));
            }
            if let Some(max_keys) = max_keys {
                listing.sort();
                listing.keys.truncate(max_keys);
            }

            if next.is_none() {
                listing.sort();
                return Ok(listing);
            }
            request.cursor = next;
        }
    }

    fn sort(&mut self) {
        self.keys
            .sort_unstable_by(|a, b| b.share.total_cmp(&a.share).then_with(|| a.key.cmp(&b.key)));
    }

    /// Unpacks one key at a time, to print it.
    fn bodies(&self) -> impl Iterator<Item = KeyUsageBody> {
        let total = plural(self.keys.len() as u64, "key");
        let progress =
            Progress::beside_stdout(move |done| format!("wrote {} of {total}", number(done)));
        self.keys.iter().map(move |key| {
            progress.add(1);
            key.unpack(&self.filter)
        })
    }
}

impl Serialize for Listing {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_seq(self.bodies())
    }
}

/// Returns one row per limit. A key without limits gets one too.
fn rows(key: &KeyUsageBody) -> Vec<Row<'_>> {
    if key.limits.is_empty() {
        return vec![(key, None)];
    }
    key.limits.iter().map(|it| (key, Some(it))).collect()
}

type Row<'a> = (&'a KeyUsageBody, Option<&'a LimitUsage>);

/// Fills a column from each row's limit. The cell stays empty for a key without limits.
fn of_limit<T: ToString>(cell: fn(&LimitUsage) -> T) -> impl Fn(Row<'_>) -> String {
    move |(_, usage)| or_blank(usage.map(cell))
}

#[derive(Debug, Serialize)]
struct ListOutput {
    keys: Listing,
}

impl Render for ListOutput {
    fn render(&self, page: &mut Page) {
        let keys: Vec<_> = self.keys.bodies().collect();
        if keys.is_empty() {
            return page.line("no matching keys");
        }
        let mut table = Table::new(keys.iter().flat_map(rows));
        table.left("KEY", |(key, _)| escape_key(&key.key));
        table.left("TIER", |(key, _)| or_blank(key.tier.as_ref()));
        if keys.iter().any(|key| key.block.is_some()) {
            table.left("BLOCK", |(key, _)| {
                or_blank(key.block.as_ref().map(describe::block))
            });
        }
        table.left("TYPE", of_limit(describe::kind)).optional(1);
        table.right("LIMIT", of_limit(|it| number(it.limit)));
        table.right("WINDOW", of_limit(describe::window));
        table.right("USED", of_limit(|it| number(it.used)));
        table.right("SHARE", of_limit(|it| percent(it.used, it.limit)));
        table
            .right("RESET AFTER", of_limit(|it| duration(it.reset_after_ms)))
            .optional(2);
        page.table(&table);
        if keys.len() < self.keys.total {
            page.line(&format!(
                "these are the fullest {} of {}; to get all of them, use `-o csv` or `-o json`",
                keys.len(),
                plural(self.keys.total as u64, "key")
            ));
        }
    }

    fn records(&self) -> impl Iterator<Item = Vec<String>> {
        let header = CSV_HEADER.split(',').map(str::to_owned).collect();
        let records_of = |key| rows(&key).into_iter().map(record).collect::<Vec<_>>();
        std::iter::once(header).chain(self.keys.bodies().flat_map(records_of))
    }
}

/// Returns a row's fields, in the order of [`CSV_HEADER`].
#[expect(clippy::cast_precision_loss, reason = "a share needs few digits")]
fn record(row: Row<'_>) -> Vec<String> {
    let (key, _) = row;
    vec![
        key.policy.clone(),
        key.key.clone(),
        or_blank(key.tier.as_ref()),
        of_limit(|it| it.kind.as_str())(row),
        of_limit(|it| it.window_ms)(row),
        of_limit(|it| it.limit)(row),
        of_limit(|it| it.used)(row),
        of_limit(|it| it.remaining)(row),
        of_limit(|it| it.used as f64 / it.limit as f64)(row),
        of_limit(|it| it.reset_after_ms)(row),
        of_limit(|it| or_blank(it.resets_at_ms))(row),
        of_limit(describe::quota)(row),
    ]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_percentage_is_the_share_of_a_key_that_has_used_exactly_that() {
        for used in 0..=1200 {
            let text = format!("{}.{} %", used / 10, used % 10);
            assert_eq!(parse_percent(&text), Ok(f64::from(used) / 1000.0), "{text}");
        }
        for invalid in ["80", "0.8", "%", "-1%", "NaN%", "inf%"] {
            assert!(parse_percent(invalid).is_err(), "{invalid}");
        }
    }
}

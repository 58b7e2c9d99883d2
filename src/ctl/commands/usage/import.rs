//! `usage POLICY --import`: sets how much many keys have used of their calendar quotas.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::path::Path;

use ratelimit_client::Client;
use ratelimit_core::api::Error;
use ratelimit_core::policy::{Algorithm, CalendarPeriod, PolicySet, require_single_key};
use ratelimit_core::types::MAX_KEY_BYTES;
use serde::{Deserialize, Serialize};

use crate::connect::Connector;
use crate::error::{CliError, Exit};
use crate::format::{escape, plural};
use crate::import::{Columns, InvalidLines, Source, active_policies, fields, request_all};
use crate::lines;
use crate::output::{Output, Page, Render};
use crate::retry::retry;

const FORMAT_HINT: &str = r#"start a CSV file with the header `key,quota,used`, or write one JSON object on each line: {"key":"acme","quota":"calendar-month","used":4200}"#;

const COLUMNS: Columns = Columns {
    required: &["key", "quota", "used"],
    optional: &["policy"],
    ignores_others: true,
};

/// One line of the file.
#[derive(Debug, Deserialize)]
#[serde(
    deny_unknown_fields,
    expecting = "an object with `key`, `quota` and `used`"
)]
struct UsageLine {
    /// `usage -o csv` writes it.
    policy: Option<String>,
    #[serde(deserialize_with = "fields::key")]
    key: String,
    /// A quota is named by its period, because its size and position differ from plan to plan.
    quota: String,
    #[serde(deserialize_with = "fields::number")]
    used: u64,
}

/// One quota of one key.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Quota {
    key: Box<str>,
    period: CalendarPeriod,
}

#[derive(Debug, Clone, Copy)]
struct NewUsage {
    line: u64,
    used: u64,
}

/// The policy whose keys get the usage.
#[derive(Debug, Clone, Copy)]
pub(super) struct Import<'a> {
    pub(super) policy: &'a str,
    pub(super) is_literal: bool,
    pub(super) skip_invalid: bool,
}

impl Import<'_> {
    pub(super) async fn run(
        self,
        path: &Path,
        connector: &Connector,
        output: Output,
    ) -> Result<(), CliError> {
        let reader = lines::open(path).map_err(CliError::usage)?;
        let (policies, _) = active_policies(connector).await?;
        if !policies.policies.contains_key(self.policy) {
            let message = format!("no policy is named `{}`", escape(self.policy));
            return Err(
                CliError::message(Exit::Rejected, message).hint("see `ratelimitctl policy list`")
            );
        }

        let mut quotas = BTreeMap::new();
        let source = Source {
            path,
            columns: COLUMNS,
            is_literal: self.is_literal,
            hint: FORMAT_HINT,
        };
        let add = |line, object| self.add(&mut quotas, line, object, &policies);
        let mut invalid = source.read(reader, add)?;

        connector
            .with_admin_client(async |client| -> Result<(), CliError> {
                self.remove_missing(client, &mut quotas, &mut invalid)
                    .await?;
                let advice = "correct the file, give the keys their plans first";
                invalid.report(self.skip_invalid, advice)?;

                let requests = quotas.iter().map(|(quota, new)| async move {
                    (new.line, self.set(client, quota, new.used).await)
                });
                request_all(requests, "imported", "line", |_, ()| {}).await
            })
            .await?;
        Ok(output.print(&ImportOutput {
            imported: quotas.len() as u64,
            skipped: invalid.count,
        })?)
    }

    fn add(
        self,
        quotas: &mut BTreeMap<Quota, NewUsage>,
        line: u64,
        object: UsageLine,
        policies: &PolicySet,
    ) -> Result<(), String> {
        let UsageLine {
            policy,
            key,
            quota,
            used,
        } = object;
        if let Some(other) = policy.filter(|policy| policy != self.policy) {
            return Err(format!("`policy` is `{other}`, not `{}`", self.policy));
        }
        if !(1..=MAX_KEY_BYTES).contains(&key.len()) {
            return Err(format!("`key` must have 1 to {MAX_KEY_BYTES} bytes"));
        }
        if !self.is_literal {
            let is_secret = policies.policies[self.policy].is_secret(&key);
            require_single_key(self.policy, &key, is_secret, policies.ipv6_prefix, None)?;
        }
        let period = quota.strip_prefix("calendar-");
        let Some(period) = period.and_then(|period| period.parse().ok()) else {
            return Err("`quota` must be a period, such as calendar-month or calendar-day".into());
        };

        let key = policies.ipv6_prefix.group(&key).into();
        match quotas.entry(Quota { key, period }) {
            Entry::Occupied(first) => {
                let first = first.get().line;
                Err(format!("line {first} is for the same key and quota"))
            }
            Entry::Vacant(entry) => {
                entry.insert(NewUsage { line, used });
                Ok(())
            }
        }
    }

    /// Moves the quotas that their keys do not have to `invalid`.
    async fn remove_missing(
        self,
        client: &Client,
        quotas: &mut BTreeMap<Quota, NewUsage>,
        invalid: &mut InvalidLines,
    ) -> Result<(), CliError> {
        let requests = quotas.iter().map(|(quota, new)| async move {
            let values = self.values(client, quota, new.used).await;
            (new.line, values.map(|values| (quota.period, values)))
        });
        let mut missing = BTreeMap::new();
        request_all(requests, "checked", "line", |line, (period, values)| {
            if values.iter().all(Option::is_none) {
                missing.insert(line, period);
            }
        })
        .await?;

        quotas.retain(|_, new| !missing.contains_key(&new.line));
        for (line, period) in missing {
            invalid.add(line, &format!("the key has no calendar-{period} quota"));
        }
        Ok(())
    }

    /// Returns the new usage of each of the key's limits, or `None` to leave it unchanged.
    async fn values(
        self,
        client: &Client,
        quota: &Quota,
        used: u64,
    ) -> Result<Vec<Option<u64>>, Error> {
        let read = async || {
            let call = client.usage(self.policy, &*quota.key);
            call.literal(self.is_literal).await
        };
        let limits = retry(read).await?.limits;
        let wanted = Algorithm::CalendarQuota(quota.period);
        let algorithms = limits.iter().map(|usage| usage.definition.algorithm());
        Ok(algorithms
            .map(|it| (it == wanted).then_some(used))
            .collect())
    }

    /// Reads the key's limits again, since its plan may have changed during a long import.
    async fn set(self, client: &Client, quota: &Quota, used: u64) -> Result<(), Error> {
        let values = self.values(client, quota, used).await?;
        retry(async || {
            let call = client.set_usage(self.policy, &*quota.key, &values);
            call.literal(self.is_literal).await
        })
        .await
    }
}

#[derive(Debug, Serialize)]
struct ImportOutput {
    imported: u64,
    /// The number of invalid lines.
    skipped: u64,
}

impl Render for ImportOutput {
    fn render(&self, page: &mut Page) {
        page.line(&format!(
            "set the usage of {}",
            plural(self.imported, "quota")
        ));
        if self.skipped > 0 {
            page.line(&format!("skipped {}", plural(self.skipped, "invalid line")));
        }
    }
}

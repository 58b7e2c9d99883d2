//! A limits file of Limitador: a list of limits, each for a namespace, with conditions and variables.
//!
//! There a limit holds for every request that has what its conditions and variables name, whatever
//! else the request says. Here a rule holds for a descriptor of just these entries, in the order of
//! the limit's conditions and then its variables; so Envoy must send such a descriptor, which is
//! noted. A limit whose conditions cannot be said so is left out, as it would hold for more. Only the
//! variables part those who are counted: all that a condition lets through count as one.

use distributed_rate_limiter::policy::descriptors::{
    DescriptorRule, EntryMatch, RuleAction, ValueMatch,
};
use distributed_rate_limiter::policy::{Limit, Limits, Policy};

use super::condition::{condition, variable};
use super::draft::{Draft, Step, entries_name, shared_key};
use super::yaml::Node;

/// A limit as it is written.
#[derive(Debug, Default)]
struct Written {
    namespace: Option<String>,
    name: Option<String>,
    permits: Option<String>,
    seconds: Option<String>,
    /// `None` if one of them cannot be said here.
    steps: Option<Vec<Step>>,
}

/// Carries one document over.
pub(super) fn import(document: &Node<'_>, draft: &mut Draft) {
    let Some(items) = document.items() else {
        draft.note(
            document.line(),
            "not carried over: a list of limits is wanted",
        );
        return;
    };
    for item in items {
        limit(item, draft);
    }
}

fn limit(node: Node<'_>, draft: &mut Draft) {
    let line = node.line();
    let Some(written) = written(node, draft) else {
        return;
    };
    let Some(namespace) = written.namespace.filter(|text| !text.is_empty()) else {
        draft.note(line, "not carried over: the limit has no `namespace`");
        return;
    };
    let Some(steps) = written.steps else {
        draft.note(
            line,
            "not carried over: without that condition it would hold for more",
        );
        return;
    };
    if steps.is_empty() {
        let message = "not carried over: it holds for all requests of the namespace; have Envoy send \
                       an entry for it, and write a rule for that";
        draft.note(line, message);
        return;
    }
    let number = |text: Option<String>| text.and_then(|text| text.parse::<u64>().ok());
    let (Some(permits), Some(seconds)) = (number(written.permits), number(written.seconds)) else {
        let message = "not carried over: `max_value` and `seconds` must be whole numbers";
        draft.note(line, message);
        return;
    };
    let limit = seconds
        .checked_mul(1000)
        .and_then(|ms| Limit::from_millis(permits.max(1), ms));
    let Some(limit) = limit else {
        draft.note(
            line,
            "not carried over: its window must be 1 second to 366 days",
        );
        return;
    };
    let place = (namespace, steps);
    if let Some(name) = draft.made.get(&place).cloned()
        && permits > 0
    {
        join(&name, limit, line, draft);
        return;
    }
    let (namespace, steps) = &place;
    let entries: Vec<EntryMatch> = steps.iter().map(|step| step.entry.clone()).collect();
    let (namespace, key) = (namespace.clone(), shared_key(steps));
    if !draft.has_room(&namespace, steps, (line, permits > 0)) {
        return;
    }
    let then = if permits == 0 {
        RuleAction::Blocked
    } else {
        let wanted = written
            .name
            .unwrap_or_else(|| entries_name(&namespace, &entries));
        let policy = draft.policy(&wanted, Policy::new(limit));
        draft.made.insert(place, policy.clone());
        RuleAction::Limit { policy, key }
    };
    draft.note(
        line,
        format!(
            "holds for descriptors of just these entries, in this order: {}",
            told(&entries)
        ),
    );
    draft.rule(
        &namespace,
        DescriptorRule {
            entries,
            action: then,
        },
    );
}

/// One limit more for entries that have a policy.
fn join(name: &str, limit: Limit, line: usize, draft: &mut Draft) {
    let joined = draft.policy_mut(name).and_then(|policy| {
        let mut limits = policy.limits.as_slice().to_vec();
        limits.push(limit);
        policy.limits = Limits::new(limits)?;
        Some(())
    });
    if joined.is_none() {
        draft.note(
            line,
            "not carried over: at most 4 limits hold for the same entries",
        );
    }
}

fn written(node: Node<'_>, draft: &mut Draft) -> Option<Written> {
    let Some(fields) = node.fields() else {
        draft.note(
            node.line(),
            "not carried over: a limit with its fields is wanted",
        );
        return None;
    };
    let mut read = Written::default();
    let (mut conditions, mut variables) = (Some(Vec::new()), Some(Vec::new()));
    for (name, line, value) in fields {
        match name.as_str() {
            "namespace" => read.namespace = value.text(),
            "max_value" => read.permits = value.text(),
            "seconds" => read.seconds = value.text(),
            "name" | "id" => read.name = read.name.or_else(|| value.text()),
            "conditions" => conditions = entries((line, value), condition, draft),
            "variables" => {
                let any = |text: &str| {
                    let value = ValueMatch::Any;
                    variable(text).map(|key| EntryMatch { key, value })
                };
                variables = entries((line, value), any, draft);
            }
            _ => draft.note(
                line,
                format!("`{name}` is not carried over: it is not known"),
            ),
        }
    }
    read.steps = conditions.zip(variables).map(|it| steps(it.0, it.1));
    Some(read)
}

/// The entries of a limit's conditions, and those of its variables that have no condition.
fn steps(conditions: Vec<EntryMatch>, variables: Vec<EntryMatch>) -> Vec<Step> {
    let step = |entry: EntryMatch| {
        let is_prefix = matches!(entry.value, ValueMatch::Prefix(_));
        let shared = is_prefix && !variables.iter().any(|variable| variable.key == entry.key);
        Step { entry, shared }
    };
    let mut steps: Vec<Step> = conditions.into_iter().map(step).collect();
    for entry in variables {
        // One of a condition is there already.
        if !steps.iter().any(|step| step.entry.key == entry.key) {
            let shared = false;
            steps.push(Step { entry, shared });
        }
    }
    steps
}

fn entries(
    (line, node): (usize, Node<'_>),
    read: impl Fn(&str) -> Option<EntryMatch>,
    draft: &mut Draft,
) -> Option<Vec<EntryMatch>> {
    let Some(items) = node.items() else {
        draft.note(line, "a list is wanted");
        return None;
    };
    let mut entries = Some(Vec::new());
    for item in items {
        let text = item.text().unwrap_or_default();
        let Some(entry) = read(&text) else {
            let shown: String = text.chars().take(80).collect();
            draft.note(item.line(), format!("cannot be said in a rule: {shown}"));
            entries = None;
            continue;
        };
        if let Some(entries) = &mut entries {
            entries.push(entry);
        }
    }
    entries
}

fn told(entries: &[EntryMatch]) -> String {
    let one = |entry: &EntryMatch| match &entry.value {
        ValueMatch::Exact(value) => format!("{}={value}", entry.key),
        ValueMatch::Prefix(prefix) => format!("{}={prefix}*", entry.key),
        ValueMatch::Any => entry.key.clone(),
    };
    let entries: Vec<String> = entries.iter().map(one).collect();
    entries.join(", ")
}

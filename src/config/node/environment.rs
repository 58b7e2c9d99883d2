//! The `RATELIMITD_*` environment variables, one for each key of `node.toml`.
//!
//! Each variable becomes a value in the TOML document before that is deserialized, so it is checked
//! by the same code as the file, and a new key needs no code here.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::path::Path;

use serde::Deserialize as _;
use toml::Spanned;
use toml::de::{DeString, DeTable, DeValue};

use super::{NodeConfig, REMOVED_KEYS, TABLES};
use crate::diagnostic::{ConfigError, Diagnostic, Severity, Validated};
use crate::source::SourceFile;
use crate::suggest;

const PREFIX: &str = "RATELIMITD_";

/// The variable for `--config`, which is the only flag without a key.
const CONFIG_VARIABLE: &str = "RATELIMITD_CONFIG";

/// The settings in a process's environment. Each value is valid on its own.
#[derive(Default)]
pub(super) struct Environment<'a> {
    config_file: Option<&'a Path>,
    /// By dotted key.
    values: BTreeMap<String, DeValue<'a>>,
}

impl<'a> Environment<'a> {
    /// Parses the variables that start with [`PREFIX`]. Reports all unknown and invalid ones.
    pub(super) fn parse(variables: &'a [(OsString, OsString)]) -> Result<Self, ConfigError> {
        let mut environment = Self::default();
        let mut errors = Vec::new();
        for (name, value) in variables {
            let name = name.to_string_lossy();
            if !name.starts_with(PREFIX) {
                continue;
            }

            let key = keys().find(|key| variable_name(key) == name);
            if key.is_none() && name != CONFIG_VARIABLE {
                errors.push(unknown_variable(&name));
                continue;
            }
            match (key, value.to_str()) {
                (_, None) => errors.push(error(&name, "the value is not valid UTF-8", None)),
                (None, Some(path)) => environment.config_file = Some(Path::new(path)),
                (Some(key), Some(text)) => match parse_value(&key, text) {
                    Ok(value) => {
                        environment.values.insert(key, value);
                    }
                    Err(reason) => {
                        let message = format!("invalid value for `{key}`: {reason}");
                        errors.push(error(&name, &message, None));
                    }
                },
            }
        }
        Ok(Validated::new(environment, errors)?.value)
    }

    /// The path in [`CONFIG_VARIABLE`].
    pub(super) const fn config_file(&self) -> Option<&Path> {
        self.config_file
    }

    /// The dotted keys that variables set.
    pub(super) fn keys(&self) -> impl Iterator<Item = &str> {
        self.values.keys().map(String::as_str)
    }

    /// Deserializes `file`, which must be valid, with the variables in place of its own values.
    pub(super) fn overlay(&self, file: &SourceFile) -> Result<NodeConfig, ConfigError> {
        let mut root = file.parse().0.into_inner();
        for (key, value) in &self.values {
            insert(&mut root, key, value.clone());
        }
        deserialize(root).map_err(|reason| fatal(&format!("{PREFIX}*"), &reason))
    }
}

/// Reads the file that [`CONFIG_VARIABLE`] names, and blames the variable if that fails.
pub(super) fn read_config_file(path: &Path) -> Result<SourceFile, ConfigError> {
    SourceFile::read(path).map_err(|error| match error {
        ConfigError::Read { path, source } => {
            let message = format!("cannot read \"{}\": {source}", path.display());
            fatal(CONFIG_VARIABLE, &message)
        }
        invalid @ ConfigError::Invalid { .. } => invalid,
    })
}

/// Returns the name of the variable for a dotted key.
pub(super) fn variable_name(key: &str) -> String {
    format!("{PREFIX}{}", key.replace('.', "_").to_ascii_uppercase())
}

/// Returns the dotted keys of all values in `node.toml`.
fn keys() -> impl Iterator<Item = String> {
    let dotted = TABLES.iter().flat_map(|&(table, keys)| {
        keys.iter().map(move |&key| match table {
            "" => key.to_owned(),
            _ => format!("{table}.{key}"),
        })
    });
    // The top level also lists the names of the tables, which are not values.
    dotted.filter(|key| TABLES.iter().all(|(table, _)| table != key))
}

/// A variable has no type, so this returns the first reading of `text` that `key` accepts: a
/// string, a TOML integer, boolean or array, or a comma-separated list.
fn parse_value<'a>(key: &str, text: &'a str) -> Result<DeValue<'a>, String> {
    let check = |value: DeValue<'a>| {
        let mut root = DeTable::new();
        insert(&mut root, key, value.clone());
        deserialize(root).map(|_| value)
    };
    let string = |text: &'a str| DeValue::String(text.into());
    // Unless the text is a TOML array, the error for the plain string is the most helpful one.
    let reason = match check(string(text)) {
        Ok(value) => return Ok(value),
        Err(reason) => reason,
    };

    match DeValue::parse(text).map(Spanned::into_inner) {
        Ok(array @ DeValue::Array(_)) => check(array),
        Ok(scalar @ (DeValue::Integer(_) | DeValue::Boolean(_))) => {
            check(scalar).map_err(|_| reason)
        }
        _ => {
            let list = text
                .split(',')
                .map(str::trim)
                .filter(|item| !item.is_empty())
                .map(|item| unspanned(string(item)))
                .collect();
            check(DeValue::Array(list)).map_err(|_| reason)
        }
    }
}

fn insert<'a>(table: &mut DeTable<'a>, dotted_key: &str, value: DeValue<'a>) {
    let key = |name: &str| unspanned(DeString::Owned(name.to_owned()));
    let Some((name, rest)) = dotted_key.split_once('.') else {
        table.insert(key(dotted_key), unspanned(value));
        return;
    };
    let mut section = match table.remove(name).map(Spanned::into_inner) {
        Some(DeValue::Table(section)) => section,
        _ => DeTable::new(),
    };
    insert(&mut section, rest, value);
    table.insert(key(name), unspanned(DeValue::Table(section)));
}

fn unspanned<T>(value: T) -> Spanned<T> {
    Spanned::new(0..0, value)
}

fn deserialize(root: DeTable<'_>) -> Result<NodeConfig, String> {
    NodeConfig::deserialize(toml::de::Deserializer::from(unspanned(root))).map_err(|error| {
        // Serde's type errors quote the value, which may be a secret in the wrong variable.
        let message = error.message();
        let type_error = message.strip_prefix("invalid type: ");
        match type_error.and_then(|rest| rest.rsplit_once(", expected ")) {
            Some((_, "a boolean")) => "expected `true` or `false`".to_owned(),
            Some((_, "a sequence")) => "expected an array in TOML syntax".to_owned(),
            Some((_, expected)) => format!("expected {expected}"),
            None => message.to_owned(),
        }
    })
}

fn unknown_variable(name: &str) -> Diagnostic {
    for &(key, hint) in REMOVED_KEYS {
        if variable_name(key) == name {
            return error(name, &format!("`{key}` has been removed"), Some(hint));
        }
    }

    let mut known: Vec<String> = keys().map(|key| variable_name(&key)).collect();
    known.push(CONFIG_VARIABLE.to_owned());
    // With the common prefix, all names would look alike.
    let suffixes = || known.iter().map(|name| &name[PREFIX.len()..]);
    let given = &name[PREFIX.len()..];
    let without_table = format!("_{given}");
    let closest = suffixes()
        .find(|suffix| suffix.ends_with(&without_table))
        .or_else(|| suggest::closest(given, suffixes()));

    let hint = match closest {
        Some(suffix) => format!("did you mean `{PREFIX}{suffix}`?"),
        None => format!(
            "the prefix {PREFIX} is reserved for the keys of node.toml; if Kubernetes has set this \
             variable, add `enableServiceLinks: false` to the pod"
        ),
    };
    let name = name.escape_debug().to_string();
    error(&name, "unknown environment variable", Some(&hint))
}

fn error(variable: &str, message: &str, hint: Option<&str>) -> Diagnostic {
    Diagnostic::new(Severity::Error, variable, None, message, hint)
}

fn fatal(variable: &str, message: &str) -> ConfigError {
    ConfigError::Invalid {
        diagnostics: vec![error(variable, message, None)],
        omitted: 0,
    }
}

//! Errors and warnings about the configuration.

use std::fmt;
use std::ops::Range;
use std::path::PathBuf;

use annotate_snippets::{AnnotationKind, Group, Level, Renderer, Snippet};
use ratelimit_core::types::escape;
use strum::Display;

/// Whether a [`Diagnostic`] prevents the configuration from being used.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Display)]
#[strum(serialize_all = "snake_case")]
pub enum Severity {
    /// The configuration is rejected.
    Error,
    /// The configuration is accepted, but probably does not do what was intended.
    Warning,
}

/// A position in a configuration file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SourceLocation {
    /// Line number, starting at 1.
    pub line: usize,
    /// Column in characters, starting at 1.
    pub column: usize,
    excerpt: Option<Excerpt>,
}

impl SourceLocation {
    pub(super) const fn new(line: usize, column: usize, excerpt: Excerpt) -> Self {
        Self {
            line,
            column,
            excerpt: Some(excerpt),
        }
    }
}

/// A source line that is safe to print: it contains no secrets and no control characters.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Excerpt {
    pub(super) text: String,
    /// The bytes of `text` to underline.
    pub(super) highlight: Range<usize>,
}

impl Excerpt {
    fn render(&self, line: usize) -> String {
        let snippet = Snippet::source(&self.text)
            .line_start(line)
            .annotation(AnnotationKind::Primary.span(self.highlight.clone()));
        Renderer::plain().render(&[Group::with_level(Level::ERROR).element(snippet)])
    }
}

/// An error or warning about one setting.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Diagnostic {
    /// Whether this is an error or a warning.
    pub severity: Severity,
    /// The file name, or the flag or environment variable that the setting came from.
    pub file: String,
    /// The position in the file, if the problem has one.
    pub location: Option<SourceLocation>,
    /// What is wrong.
    pub message: String,
    /// How to fix it.
    pub hint: Option<String>,
}

impl Diagnostic {
    /// Creates a diagnostic. The texts quote the file and end up in logs and terminals, so they are
    /// escaped and truncated.
    pub(super) fn new(
        severity: Severity,
        file: &str,
        location: Option<SourceLocation>,
        message: &str,
        hint: Option<&str>,
    ) -> Self {
        Self {
            severity,
            file: file.to_owned(),
            location,
            message: escape(message),
            hint: hint.map(escape),
        }
    }

    /// Drops the source line. Lines of a policy file can contain rate limit keys, which must not be
    /// logged.
    pub(super) fn remove_excerpt(&mut self) {
        if let Some(location) = &mut self.location {
            location.excerpt = None;
        }
    }
}

impl fmt::Display for Diagnostic {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // The first line is self-contained, for editors and for logs that omit the excerpt.
        write!(f, "{}:", self.file)?;
        if let Some(location) = &self.location {
            write!(f, "{}:{}:", location.line, location.column)?;
        }
        write!(f, " {}: {}", self.severity, self.message)?;
        if let Some(location) = &self.location
            && let Some(excerpt) = &location.excerpt
        {
            write!(f, "\n{}", excerpt.render(location.line))?;
        }
        if let Some(hint) = &self.hint {
            write!(f, "\n  hint: {hint}")?;
        }
        Ok(())
    }
}

/// A configuration that has no errors, together with its warnings.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Validated<T> {
    /// The parsed configuration.
    pub value: T,
    /// Warnings, in file order. The caller should log them.
    pub warnings: Vec<Diagnostic>,
}

impl<T> Validated<T> {
    /// Accepts `value` unless `diagnostics` contains an error.
    pub(super) fn new(value: T, diagnostics: Vec<Diagnostic>) -> Result<Self, ConfigError> {
        if diagnostics.iter().any(|d| d.severity == Severity::Error) {
            return Err(ConfigError::Invalid {
                diagnostics,
                omitted: 0,
            });
        }
        Ok(Self {
            value,
            warnings: diagnostics,
        })
    }
}

/// The configuration could not be loaded.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ConfigError {
    /// The file could not be read.
    #[error("cannot read {}; check that it exists and is readable", path.display())]
    Read {
        /// The path of the file.
        path: PathBuf,
        /// The underlying error.
        source: std::io::Error,
    },
    /// The configuration has at least one error.
    #[error("{}", render_all(diagnostics, *omitted))]
    Invalid {
        /// Up to 100 errors and warnings, in file order.
        diagnostics: Vec<Diagnostic>,
        /// The number of further diagnostics.
        omitted: usize,
    },
}

impl ConfigError {
    /// Returns the errors and warnings, or an empty slice if the file could not be read.
    pub fn diagnostics(&self) -> &[Diagnostic] {
        match self {
            Self::Read { .. } => &[],
            Self::Invalid { diagnostics, .. } => diagnostics,
        }
    }

    /// Drops all source lines, so that the error is safe to log.
    #[must_use]
    pub fn without_excerpts(mut self) -> Self {
        if let Self::Invalid { diagnostics, .. } = &mut self {
            diagnostics.iter_mut().for_each(Diagnostic::remove_excerpt);
        }
        self
    }
}

fn render_all(diagnostics: &[Diagnostic], omitted: usize) -> String {
    let mut lines: Vec<String> = diagnostics.iter().map(ToString::to_string).collect();
    if omitted > 0 {
        lines.push(format!("… and {omitted} more"));
    }
    lines.join("\n")
}

/// Formats each diagnostic of `result` as `line:column: severity: message | hint`.
#[cfg(test)]
pub(super) fn summarize<T>(result: Result<Validated<T>, ConfigError>) -> Vec<String> {
    let diagnostics = match result {
        Ok(validated) => validated.warnings,
        Err(ConfigError::Invalid { diagnostics, .. }) => diagnostics,
        Err(error) => panic!("{error}"),
    };
    let format = |d: Diagnostic| {
        let origin = d.location.map(|at| format!("{}:{}", at.line, at.column));
        let origin = origin.unwrap_or(d.file);
        let hint = d.hint.map_or_default(|hint| format!(" | {hint}"));
        format!("{origin}: {}: {}{hint}", d.severity, d.message)
    };
    diagnostics.into_iter().map(format).collect()
}

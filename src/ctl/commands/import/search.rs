//! Finds configuration files in YAML: as a whole document, nested in Helm values or a custom
//! resource, or as a string in a `ConfigMap`.

use super::builder::PolicySetBuilder;
use super::yaml::{YamlNode, YamlText};

/// The configuration format of another rate limiter.
#[derive(Debug)]
pub(super) struct InputFormat {
    /// The name of its subcommand.
    pub(super) command: &'static str,
    /// A string that contains this text but is not YAML is reported, because it may have limits.
    pub(super) marker: &'static str,
    /// Whether a node is a file. The flag is set for the root of a document.
    pub(super) is_file: fn(YamlNode<'_>, bool) -> bool,
    /// Whether a node is a limit. One that is outside a file is reported, never dropped silently.
    pub(super) is_limit: fn(YamlNode<'_>) -> bool,
    /// What a file looks like, for that report.
    pub(super) expected: &'static str,
    pub(super) import: fn(YamlNode<'_>, bool, &mut PolicySetBuilder),
}

impl InputFormat {
    /// Imports every file in `text`.
    pub(super) fn import_all(&self, text: &YamlText, builder: &mut PolicySetBuilder) {
        for document in text.documents() {
            // A document that is only a string could contain itself.
            if document.text().is_none() {
                self.search(document, true, builder);
            }
        }
    }

    fn search(&self, node: YamlNode<'_>, is_root: bool, builder: &mut PolicySetBuilder) {
        if (self.is_file)(node, is_root) {
            (self.import)(node, is_root, builder);
        } else if (self.is_limit)(node) {
            builder
                .report
                .skip(node.line(), &format!("it is not in {}", self.expected));
        } else if let Some(text) = node.text() {
            if text.contains(['\n', '{']) {
                match node.parse_embedded() {
                    Ok(embedded) => self.import_all(&embedded, builder),
                    Err(error) if text.contains(self.marker) => {
                        let reason = format!("the embedded file is not YAML: {}", error.info());
                        builder.report.skip(node.line(), &reason);
                    }
                    Err(_) => {}
                }
            }
        } else {
            // kubectl keeps a second copy of a resource in its annotations.
            let fields = node.fields().into_iter().flatten();
            let values = fields.filter(|f| f.name != "annotations").map(|f| f.value);
            for child in values.chain(node.items().into_iter().flatten()) {
                self.search(child, false, builder);
            }
        }
    }
}

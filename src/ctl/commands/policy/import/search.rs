//! Finds configuration files in YAML: as a whole document, nested in Helm values or a custom
//! resource, or as a string in a `ConfigMap`.

use super::builder::PolicySetBuilder;
use super::envoy;
use super::yaml::{YamlNode, YamlText};

/// Imports every configuration file in `text`.
pub(super) fn import_all(text: &YamlText, builder: &mut PolicySetBuilder) {
    for document in text.documents() {
        // A document that is only a string may parse as that same string, over and over.
        if document.text().is_none() {
            search(document, true, builder);
        }
    }
}

fn search(node: YamlNode<'_>, is_root: bool, builder: &mut PolicySetBuilder) {
    if envoy::is_file(node, is_root) {
        envoy::import(node, is_root, builder);
    } else if envoy::is_limit(node) {
        // Perhaps `domain` is misspelt. A limit is never dropped silently.
        let reason = "it is not in a mapping with `domain` and `descriptors`";
        builder.report.skip(node.line(), reason);
    } else if let Some(text) = node.text() {
        search_string(node, &text, builder);
    } else {
        // kubectl keeps a second copy of a resource in its annotations.
        let fields = node.fields().into_iter().flatten();
        let values = fields.filter(|f| f.name != "annotations").map(|f| f.value);
        for child in values.chain(node.items().into_iter().flatten()) {
            search(child, false, builder);
        }
    }
}

/// Imports the files that are embedded in `text`, the content of the string `node`.
fn search_string(node: YamlNode<'_>, text: &str, builder: &mut PolicySetBuilder) {
    let may_be_file = text.contains(['\n', '{']);
    if !may_be_file {
        return;
    }
    match node.parse_embedded() {
        Ok(embedded) => import_all(&embedded, builder),
        Err(error) if text.contains("descriptors:") => {
            let reason = format!("the embedded file is not YAML: {}", error.info());
            builder.report.skip(node.line(), &reason);
        }
        // An unrelated file, such as a shell script.
        Err(_) => {}
    }
}

//! Refuses YAML that would exhaust the stack or the memory, before it is loaded.
//!
//! The loader recurses into each level of nesting, and copies a node for its anchor and for each
//! alias. It bounds only the number of nodes in those copies. Its parser's events need neither.

use std::cell::Cell;
use std::collections::HashMap;
use std::rc::Rc;

use saphyr_parser::{Event, Parser, ScanError};

/// A descriptor with 32 entries takes 64 levels, which leaves room for the Helm values around it.
const MAX_DEPTH: usize = 200;

/// Enough for as many limits as a policy file can have, inside a `ConfigMap`.
const MAX_EXPANDED_BYTES: usize = 64 << 20;

/// What a node is charged in addition to its text.
const NODE_BYTES: usize = 32;

/// What is left for a text, and for the texts that are embedded in its strings.
#[derive(Debug)]
pub(super) struct Allowance {
    depth: usize,
    /// Shared by all texts of a file, because each alias of a string is parsed again.
    bytes: Rc<Cell<usize>>,
}

/// The size of a node, with its aliases expanded.
#[derive(Debug, Clone, Copy)]
struct Extent {
    depth: usize,
    bytes: usize,
}

impl Extent {
    const EMPTY: Self = Self {
        depth: 1,
        bytes: NODE_BYTES,
    };

    /// The extent of the node that `event` begins, without any children.
    fn of(event: &Event<'_>) -> Self {
        let (text, tag) = match event {
            Event::Scalar(text, _, _, tag) => (text.as_ref(), tag.as_ref()),
            Event::SequenceStart(_, tag) | Event::MappingStart(_, tag) => ("", tag.as_ref()),
            _ => ("", None),
        };
        let tag_bytes = tag.map_or(0, |tag| tag.handle.len() + tag.suffix.len());
        Self {
            bytes: NODE_BYTES + text.len() + tag_bytes,
            ..Self::EMPTY
        }
    }

    fn add_child(&mut self, child: Self) {
        self.depth = self.depth.max(child.depth + 1);
        self.bytes += child.bytes;
    }
}

impl Allowance {
    pub(super) fn for_file() -> Self {
        Self {
            depth: MAX_DEPTH,
            bytes: Rc::new(Cell::new(MAX_EXPANDED_BYTES)),
        }
    }

    /// Charges for `text`, and returns what is left for the texts that are embedded in it.
    pub(super) fn admit(&self, text: &str) -> Result<Self, ScanError> {
        // The lists and mappings that have not ended yet, each with its anchor. 0 stands for none.
        let mut open: Vec<(usize, Extent)> = Vec::new();
        let mut anchored = HashMap::new();
        let mut deepest = 0;

        for event in Parser::new_from_str(text) {
            let (event, span) = event?;
            let (anchor, node) = match event {
                Event::Scalar(_, _, anchor, _)
                | Event::SequenceStart(anchor, _)
                | Event::MappingStart(anchor, _) => (anchor, Extent::of(&event)),
                Event::Alias(id) => (0, anchored.get(&id).copied().unwrap_or(Extent::EMPTY)),
                Event::SequenceEnd | Event::MappingEnd => open.pop().expect("it has begun"),
                _ => continue,
            };
            let is_start = matches!(event, Event::SequenceStart(..) | Event::MappingStart(..));
            let is_end = matches!(event, Event::SequenceEnd | Event::MappingEnd);

            deepest = deepest.max(open.len() + node.depth);
            if deepest > self.depth {
                let message = format!("it is nested more than {MAX_DEPTH} levels deep");
                return Err(ScanError::new(span.start, message));
            }
            let charge = |bytes| {
                self.charge(bytes)
                    .map_err(|message| ScanError::new(span.start, message))
            };
            // A list or a mapping has been charged for part by part.
            if !is_end {
                charge(node.bytes)?;
            }

            if is_start {
                open.push((anchor, node));
                continue;
            }
            if anchor != 0 {
                charge(node.bytes)?;
                anchored.insert(anchor, node);
            }
            if let Some((_, parent)) = open.last_mut() {
                parent.add_child(node);
            }
        }
        Ok(Self {
            depth: self.depth - deepest,
            bytes: Rc::clone(&self.bytes),
        })
    }

    fn charge(&self, bytes: usize) -> Result<(), String> {
        let left = self.bytes.get().checked_sub(bytes).ok_or_else(|| {
            format!("with its aliases expanded, it is larger than {MAX_EXPANDED_BYTES} bytes")
        })?;
        self.bytes.set(left);
        Ok(())
    }
}

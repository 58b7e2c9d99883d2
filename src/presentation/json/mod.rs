//! Decisions, usage, overrides and explanations in JSON, as both the HTTP API and `ratelimitctl`
//! print them.
//!
//! The field names and doc comments are public, because the schemas in `/openapi.json` are derived
//! from them.
#![expect(
    missing_docs,
    reason = "the schemas describe only what a name does not"
)]

mod decision;
mod explanation;
mod overrides;
mod usage;

pub use self::decision::{
    CauseSchema, ChargeBody, ChargesBody, DecisionBody, DecisionsBody, NamedLimit,
};
pub use self::explanation::{
    ExplanationBody, FileOverrideBody, LimitSource, NextCheckBody, OtherKeysBody, SettingsBody,
    TaggedOverrideBody,
};
pub use self::overrides::{OverrideBody, OverrideChangeBody};
pub use self::usage::{BlockBody, KeyUsageBody, LimitUsage, UsageBody};

//! What an operator should do about a fault.
//!
//! All advice in `ratelimitctl status` and the console is rendered from a [`NextStep`]. The
//! simulator's operator acts on the same values, which tests that the advice works.

use std::fmt;

use ratelimit_client::admin::{CertKind, ClockHealth, FailureReason};
use ratelimit_core::manual::manual_page;
use ratelimit_engine::lost_overrides_hint;
use serde::Serialize;

use super::format::{DisplayNodeId, join, sentence};
use super::redundancy::abbreviate;
use super::snapshot::NodeSummary;

/// Precedes the advice to renew a node certificate that has expired.
const NO_RESTART_HINT: &str = "Do not restart any node until all are renewed: open connections \
    between nodes keep working, but new ones fail.";

/// Something that is wrong, and what to do about it.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub struct Finding {
    /// A clause that can follow "because".
    pub cause: String,
    pub next_step: NextStep,
}

impl fmt::Display for Finding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}\n{}", sentence(&self.cause), self.next_step)
    }
}

/// A node that a step applies to.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct NodeRef {
    pub node: DisplayNodeId,
    /// Escaped for display.
    pub address: String,
}

impl From<&NodeSummary<'_>> for NodeRef {
    fn from(node: &NodeSummary<'_>) -> Self {
        Self {
            node: node.id,
            address: node.name(),
        }
    }
}

/// The best thing to do about a [`Finding`]. It displays as whole sentences, in which backticks
/// mark commands. Each step has a line of its own, and the likeliest remedy comes first.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[serde(tag = "kind", rename_all = "snake_case")]
pub enum NextStep {
    /// The cluster recovers by itself.
    Wait {
        until: Recovery,
    },
    /// Start these nodes with their data directories, or make them reachable if they are running.
    /// Remove any whose disk is lost.
    StartNodes {
        nodes: Vec<NodeRef>,
        /// Whether the nodes may be running on the other side of a partition, where all is well.
        may_be_cut_off: bool,
        /// Whether other replicas may replace the data of these nodes when they return.
        is_replicated: bool,
    },
    /// Remove these nodes, whose data is gone. Their slots stay unavailable until then.
    RemoveNodes {
        nodes: Vec<NodeRef>,
    },
    /// Remove these nodes once more, because some of their slots have not restarted.
    RepeatRemoval {
        nodes: Vec<NodeRef>,
    },
    /// End a contradiction: stop and remove all replicas but one, and let them rejoin empty.
    KeepOneReplica {
        /// All contradicted slots. Those with other replicas may need another such step.
        slots: Vec<u16>,
        keep: NodeRef,
        /// Those of `remove` that are running.
        stop: Vec<NodeRef>,
        remove: Vec<NodeRef>,
    },
    /// Find out why slots neither catch up nor move, although all nodes are up.
    InspectReplication,
    /// Start this many new nodes.
    AddNodes {
        count: u32,
    },
    /// Let these drained nodes take slots again.
    ResumeNodes {
        nodes: Vec<NodeRef>,
    },
    /// Recover any lost overrides, and clear the alert.
    AcknowledgeLoss,
    /// Follow the instructions that the node was given when the cluster rejected it.
    RejoinNode {
        node: NodeRef,
        instructions: String,
    },
    /// Find out why these nodes do not respond, although their peers consider them alive.
    CheckNodes {
        nodes: Vec<NodeRef>,
    },
    /// Find out why a node that responds cannot report its status.
    InspectNode {
        node: NodeRef,
    },
    /// Find out why nodes that respond cannot reach each other.
    CheckNetwork,
    /// Find out why the endpoints belong to different clusters.
    CheckEndpoints,
    /// Remove the cause of the errors that callers get.
    FixFailingChecks {
        reason: FailureReason,
    },
    /// Give these nodes more CPU time.
    AddCpu {
        nodes: Vec<NodeRef>,
    },
    /// End the packet loss of one node, whose peers hear each other well.
    RepairLink {
        node: NodeRef,
    },
    CheckSlowDisk {
        node: NodeRef,
    },
    RepairDisk {
        node: NodeRef,
    },
    EnlargeDisk {
        node: NodeRef,
        /// False while the node owns no slots, and the other replicas form quorums without it.
        are_keys_refused: bool,
    },
    /// Renew one certificate on each of these nodes.
    RenewCertificates {
        certificate: CertKind,
        nodes: Vec<NodeRef>,
        has_expired: bool,
    },
    /// Give all nodes the same tokens.
    DistributeTokens,
    /// Give all nodes the current revocation lists.
    DistributeRevocationLists,
    CorrectClock {
        node: NodeRef,
        clock: ClockHealth,
    },
    CorrectPolicyFile {
        node: NodeRef,
    },
    /// Make the followed policy files and the active policies the same.
    UpdatePolicyFiles,
    /// Read the status with a release that understands all of it.
    UseNewerRelease,
}

/// What a cluster achieves without an operator.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Recovery {
    ReplicasInSync,
    SlotsServed,
    /// A node that has lost its data gets it back from the other replicas.
    NodeRebuilt,
    QuarantineOver,
    /// The grants that a power loss may have taken no longer count.
    UnsyncedGrantsLapsed,
    PoliciesAgree,
    /// A contradiction ends, or [`NextStep::KeepOneReplica`] becomes safe.
    NodeToKeepKnown,
}

impl NextStep {
    /// Whether the step makes `status` fail on a single node. Scripts wait for that command, so
    /// neither an advance warning nor one caller's mistakes may hold them up.
    pub const fn affects_exit_code(&self) -> bool {
        !matches!(
            self,
            Self::FixFailingChecks { .. }
                | Self::RenewCertificates { .. }
                | Self::DistributeTokens
                | Self::DistributeRevocationLists
                | Self::UpdatePolicyFiles
        )
    }
}

impl fmt::Display for NextStep {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Wait { until } => until.fmt(f),
            Self::StartNodes {
                nodes,
                may_be_cut_off,
                is_replicated,
            } => f.write_str(&start_nodes(nodes, *may_be_cut_off, *is_replicated)),
            Self::RemoveNodes { nodes } => write!(
                f,
                "If an intact, current data directory still exists, start its node with it.\n\
                 Otherwise run {}: slots without a quorum then restart from the copy that is \
                 left, if any, with their keys quarantined.",
                removals(nodes, ACCEPT_LOSS)
            ),
            Self::RepeatRemoval { nodes } => write!(
                f,
                "If this lasts more than a few seconds, repeat {}.",
                removals(nodes, "")
            ),
            Self::KeepOneReplica {
                keep, stop, remove, ..
            } => f.write_str(&keep_one_replica(keep, stop, remove)),
            Self::InspectReplication => write!(
                f,
                "Do not stop a node.\n\
                 Read the nodes' logs, and check whether the network loses large packets.\n\
                 See {}.",
                manual_page("runbooks/node-down.md")
            ),
            Self::AddNodes { count: 1 } => f.write_str("Add a node."),
            Self::AddNodes { count } => write!(f, "Add {count} nodes."),
            Self::ResumeNodes { nodes } => {
                let command =
                    |node: &NodeRef| format!("`ratelimitctl node resume --node {}`", node.node);
                let commands = abbreviate(nodes.iter().map(command));
                write!(f, "Run {commands}, or add a node.")
            }
            Self::AcknowledgeLoss => write!(
                f,
                "{}\nWith `--resume`, that also ends the quarantine, and keys can then exceed \
                 their limits by the lost grants.",
                sentence(&lost_overrides_hint())
            ),
            Self::RejoinNode { instructions, .. } => f.write_str(&sentence(instructions)),
            Self::CheckNodes { nodes } => {
                let (subject, it) = match nodes.len() {
                    1 => ("the node is", "it"),
                    _ => ("the nodes are", "them"),
                };
                write!(
                    f,
                    "Check that {subject} running.\n\
                     Check the network between here and {it}. A firewall must allow UDP."
                )
            }
            Self::InspectNode { .. } => f.write_str("Check its disk, its load and its log."),
            Self::CheckNetwork => f.write_str(
                "Check the network between the nodes, and their logs. A firewall must allow UDP.",
            ),
            Self::CheckEndpoints => f.write_str(
                "Check the endpoints, and whether both nodes were started with `--create`.",
            ),
            Self::FixFailingChecks { reason } => f.write_str(&fix_failing_checks(*reason)),
            Self::CheckSlowDisk { .. } => {
                f.write_str("Move other workloads off the disk, or give it more IOPS.")
            }
            Self::AddCpu { .. } => f.write_str(
                "Raise the CPU limit, add cores, or reduce the load. Adding nodes helps only \
                 later, because moving slots takes CPU too.\n\
                 If a process freezes, look for swapping or a paused virtual machine.",
            ),
            Self::RepairLink { .. } => f.write_str("Check its network interface and its link."),
            Self::RepairDisk { .. } => {
                f.write_str("Check its disk, and restart the node unless it recovers.")
            }
            Self::EnlargeDisk {
                are_keys_refused, ..
            } => f.write_str(if *are_keys_refused {
                "Enlarge it: new keys are refused."
            } else {
                "If the disk is still nearly full, enlarge it before you stop another node."
            }),
            Self::UpdatePolicyFiles => f.write_str(
                "See the difference with `ratelimitctl policy diff FILE`.\n\
                 If the active policies are right, replace the file with the output of \
                 `ratelimitctl policy show`.\n\
                 If the file is right, run `ratelimitctl policy apply FILE`.",
            ),
            Self::UseNewerRelease => f.write_str("Use a newer `ratelimitctl`."),
            Self::RenewCertificates {
                certificate,
                has_expired,
                ..
            } => {
                if *has_expired && *certificate == CertKind::Node {
                    writeln!(f, "{NO_RESTART_HINT}")?;
                }
                f.write_str(&certificate.renewal_steps().join("\n"))
            }
            Self::DistributeTokens => f.write_str(
                "Give every node the current tokens, with the same roles, policies and \
                 `allow_anonymous`, and send it SIGHUP. Its log says whether it has loaded them.",
            ),
            Self::DistributeRevocationLists => f.write_str(
                "Copy `crl*.pem` from the directory of each CA next to every node's ca.pem, and \
                 send the node SIGHUP. Its log says whether it has loaded them.",
            ),
            Self::CorrectClock { node, clock } => {
                let remedy = clock.problem().and_then(|problem| problem.split_once("; "));
                let remedy = remedy.map_or("check its clock", |(_, remedy)| remedy);
                // Without `--node`, the command would confirm the clock of the endpoint.
                let command = format!("confirm-clock --node {}", node.node);
                f.write_str(&sentence(&remedy.replace("confirm-clock", &command)))
            }
            Self::CorrectPolicyFile { node } => write!(
                f,
                "Correct the file; the node's log and `ratelimitctl status --node {}` show \
                 the error. The previous policies stay active.",
                node.node
            ),
        }
    }
}

impl fmt::Display for Recovery {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::ReplicasInSync => {
                f.write_str("Wait before you stop a node. `ratelimitctl ring` shows the progress.")
            }
            Self::SlotsServed => f.write_str(
                "If this lasts more than a few seconds, run `ratelimitctl ring` and read the \
                 nodes' logs.",
            ),
            Self::NodeRebuilt => f.write_str(
                "Wait: the data is copied from the other replicas.\n\
                 If `ratelimitctl ring` shows no progress, read the log of the node at that address.",
            ),
            Self::QuarantineOver => f.write_str(
                "Wait: each key recovers one window after the loss, and a calendar quota when its \
                 period ends.\n\
                 `ratelimitctl usage --set` restores a key at once.\n\
                 `ratelimitctl cluster acknowledge-loss --resume` restores all, which can then \
                 exceed their limits by the lost grants.",
            ),
            Self::UnsyncedGrantsLapsed => {
                f.write_str("Wait: each limit recovers when its lost grants would have expired.")
            }
            Self::PoliciesAgree => f.write_str(
                "If this lasts more than a few seconds, `ratelimitctl ring` names the nodes.",
            ),
            Self::NodeToKeepKnown => write!(
                f,
                "Remove no node yet. Once all nodes are up, `ratelimitctl status` names the one to \
                 keep.\n\
                 If it does not within a minute, see {}.",
                manual_page("runbooks/contradiction.md")
            ),
        }
    }
}

fn fix_failing_checks(reason: FailureReason) -> String {
    match reason {
        FailureReason::UnknownPolicy => "Correct the name in the application, or add the policy.\n\
             If the policy was removed by mistake, see `ratelimitctl policy history` and run \
             `ratelimitctl policy rollback VERSION`. If the nodes follow a policy file, put it back \
             into that file instead."
            .into(),
        FailureReason::UnknownDomain => {
            "Correct the domain in Envoy's filter, or add an `[[envoy]]` table for it to the \
             policies.\n\
             Until then, the nodes refuse these requests."
                .into()
        }
        FailureReason::NotPermitted => {
            "If the caller should use the policy, add it to the token's `policies` in node.toml, \
             and send SIGHUP to every node.\n\
             If the caller has a viewer token, give it a client token."
                .into()
        }
        FailureReason::NeedsHttp2 => format!(
            "Make the proxy use HTTP/2 for these calls. On Kubernetes, point it at the Service's \
             port `grpc`.\n\
             See {}.",
            manual_page("guides/gateways.md")
        ),
        FailureReason::InlineLimitsDisabled => {
            "Set `allow_inline_limits = true` in the policy file, or use a named policy.".into()
        }
        FailureReason::ReservationRequired => {
            "Remove that limit from the policy until the application makes reservations.".into()
        }
        FailureReason::NewKeyRefused => {
            "Raise the policy's `max_keys`, unless a disk is short of space.".into()
        }
        FailureReason::Overloaded => format!(
            "Run `ratelimitctl debug hot` to see whether a few keys cause the load.\n\
             If none do, give the nodes more CPU time.\n\
             See {}.",
            manual_page("runbooks/overload.md")
        ),
        _ => format!(
            "If this goes on, see {}.",
            manual_page("runbooks/failing-checks.md")
        ),
    }
}

/// From outside, a node behind a firewall looks the same as one that is stopped.
///
/// If only a stopped replica knows that another node runs on an old copy of its disk, the cluster
/// looks as after any crash. So only the operator can tell.
fn start_nodes(nodes: &[NodeRef], may_be_cut_off: bool, is_replicated: bool) -> String {
    let (start, unblock, remove) = match nodes {
        [_] => (
            "Start the node if it is stopped",
            "If it is running, let UDP to and from its address through the firewall.",
            format!("If its disk is lost, run {}.", removals(nodes, "")),
        ),
        _ => (
            "Start the nodes if they are stopped",
            "If they are running, let UDP to and from their addresses through the firewall.",
            "Run `ratelimitctl node remove` for any whose disk is lost.".to_owned(),
        ),
    };

    let mut steps = Vec::new();
    if is_replicated {
        steps.push(format!(
            "{start}, unless you have restored any node's disk."
        ));
        steps.push(format!(
            "If you have restored any node from a disk snapshot, first follow {}, or the only \
             current copy may be overwritten.",
            manual_page("runbooks/restored-disk.md")
        ));
    } else {
        steps.push(format!("{start}."));
    }
    if may_be_cut_off {
        steps.push(
            "Run `ratelimitctl status` on another node, because the network may be partitioned."
                .to_owned(),
        );
    }
    steps.extend([unblock.to_owned(), remove]);
    steps.join("\n")
}

fn keep_one_replica(keep: &NodeRef, stop: &[NodeRef], remove: &[NodeRef]) -> String {
    let keep = &keep.address;
    let removals = removals(remove, ACCEPT_LOSS);
    let steps = if stop.is_empty() {
        format!("run {removals}")
    } else {
        let stop = join(stop.iter().map(|node| &node.address), " and ");
        format!("stop {stop}, run {removals}, and let each stopped node rejoin empty")
    };
    format!(
        "Keep {keep}, and follow {}: {steps}.\n\
         Counts and overrides that only the removed nodes have are lost.\n\
         The keys of each slot that is left with one replica are quarantined for one window, and so \
         unavailable. With a calendar quota, that lasts until its period ends.",
        manual_page("runbooks/contradiction.md")
    )
}

/// The option of `node remove` for advice that says what is lost.
const ACCEPT_LOSS: &str = " --accept-data-loss";

/// The commands that remove `nodes`. None is left out, because slots recover only after the last.
fn removals(nodes: &[NodeRef], options: &str) -> String {
    let command = |node: &NodeRef| format!("`ratelimitctl node remove {}{options}`", node.node);
    join(nodes.iter().map(command), " and ")
}

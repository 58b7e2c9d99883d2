//! What must hold in every run.
//!
//! [`history`], [`denials`] and [`limits`] check the responses that clients received.
//! [`consensus`] and [`replication`] check the messages, disks and tables of the nodes:
//!
//! - **I1** Acknowledged, unrefunded grants are at most the limit in every window of real time.
//! - **I2** A grant counts every earlier acknowledged, unrefunded grant in its window, whichever
//!   node made that one and in whichever epoch. This covers **I3**. The table of a node that starts
//!   to serve a slot must count those grants too.
//! - **I4** One configuration is chosen per version, by a quorum of the previous replicas. Promises
//!   are synced before they are sent, and never decrease.
//! - **I5** A replica that has applied a slot's latest commit counts every acknowledged, unrefunded
//!   grant in the window.
//! - **I6** Between two acknowledged grants, the slot clock advances by at most the real time.
//! - **H1** A key is denied only if its grants fill its limit, counting those in doubt as used.
//! - **H2** An open reservation is never reported as unknown. Reading an override gives what L4
//!   allows, so a stored one is never reported as missing.
//! - **H3** A decision has a cause if and only if it is a denial or a would-be denial, and is not
//!   degraded.
//! - **L1** In any interval, a token bucket grants at most its burst and what refills meanwhile.
//! - **L2** A calendar quota grants at most its limit in each period of real time.
//! - **L3** No more clients than a concurrency limit allows rely on a permit at once. A client does
//!   so from the response until it releases the permit or learns of its loss.
//! - **L4** Each layer of a key holds its last acknowledged change, or one that is concurrent or in
//!   doubt, and a decision applies the top layer. A cached denial may be one second behind. No
//!   override is lost while a quorum of good copies exists.
//! - **L5** A grant counts those that were made under earlier overrides.
//! - **L6** Nothing is granted during a block that a denial has announced.
//! - **L7** A lease takes at most half of what its check leaves.
//! - **L8** Clients spend and refund no more permits than they have leased. For I1, a leased permit
//!   counts at the time when it is spent; for L4, it may be one second behind.
//! - **L9** The usage of a window or a quota includes every acknowledged charge that is still
//!   inside it, unless an admin has lowered it or the durability mode allows the loss.
//! - **L10** A grant fits beside all those charges, so a key over its limit is granted nothing.
//! - **E4** A tolerance costs a key no more than its share, and only while it is in use. A node that
//!   is cut off answers nothing from memory. See [`crate::scripts::tolerance`]; of the above, only I1
//!   applies to such a policy.
//! - **W1** A waiter is answered within its waiting time plus the client's timeout.
//! - **W2** Without faults, waiters are granted in order of arrival; see [`crate::scenarios::waiters`].
//! - **W3** Calls that wait for several keys keep every limit, judged by when they are released.
//! - **W4** Without faults, none of them starves; see [`crate::scenarios::atomic_waiters`].
//! - **C1** Each version of the policies has one text, on all nodes and in all responses.
//! - **C2** A change of the policies succeeds only on the latest version, and creates the next. A
//!   conflict names a version that is at least as new as any seen before the request.
//! - **C3** A change that is refused never becomes active.
//! - **K1** No command but `cluster set replicas` discards a copy on a running node while that
//!   lowers the slot's number of copies.
//! - **D1** No replica begins to move to a node that is known to be drained or leaving; see
//!   [`drains`].
//! - **M1** A call with several keys is allowed only if each key was granted, or may fail open.
//! - **C4** No acknowledged change of the policies is undone unless somebody has asked for that;
//!   see [`crate::scenarios::policy_files`].
//! - **C5** A change of the policies can be used at any node once it has returned; see
//!   [`crate::scenarios::new_policy`].
//! - **B1** to **B3** Limits hold across a restore, which keeps the policies and overrides, and
//!   gives a healthy cluster; see [`crate::scenarios::backup`].
//! - **U1** A node writes or reads an encoding only after it has durably promised its version.
//! - **U2** A release that does not support a promised version neither writes to disk nor joins.
//! - **U3** Finalizing an upgrade needs every member; see [`crate::scenarios::upgrade`].
//! - **O4**, **O5**, **T8** An epoch is served only once, only after it is chosen, and only until
//!   its owner promises a higher ballot.
//! - **O3**, **R1** A replica acknowledges only commits that are in its WAL, and none that it has
//!   received since a higher promise.
//! - **R1**, **R5** Missed commits are replayed only onto a complete copy, and never after a higher
//!   promise.
//! - **R2** A snapshot never takes a slot backwards, and later promises include it.
//! - **R5**, **R7** A power loss marks shared data as truncated. A node that has lost its disk
//!   never takes part again.
//! - **T4** to **T6** A proposer installs the data and the clock that a quorum's promises select,
//!   and only then proposes itself.
//! - **A1** Once the faults have stopped, following the advice of `status` restores full
//!   health; see [`crate::operator`].
//! - **A2** That advice never is to remove a node that is running, except to end a contradiction
//!   after a restore.
//! - **V1**, **V2** While faults last, a healthy majority of a slot's replicas serves it, and no
//!   operation takes that majority away; see [`crate::liveness`].
//! - **Liveness** Once the faults have stopped, all slots reach their targets and all keys are
//!   granted again.
//!
//! A failed assertion in the node is a violation too. [`erased`] says what a restored disk excuses.

mod consensus;
mod denials;
mod drains;
mod erased;
mod history;
mod limits;
mod policies;
mod replication;
pub(crate) mod versions;

pub(crate) use self::consensus::ConsensusChecker;
pub(crate) use self::denials::{Counted, DenialChecker};
pub(crate) use self::drains::DrainChecker;
pub(crate) use self::erased::ErasedWrites;
pub(crate) use self::history::{GrantId, GrantRecord, History, PolicySpec};
pub(crate) use self::limits::{Guarantee, KeyHistory, LimitHistory, LimitSpec};
pub(crate) use self::policies::PolicyHistory;
pub(crate) use self::replication::ReplicationChecker;

//! What happens to the cluster. Each event names the page of the manual that it follows.

use std::fs;
use std::thread::sleep;
use std::time::Duration;

use ratelimit_engine::clock::mono_now;
use serde_json::Value;

use super::ROUND;
use super::application::Application;
use super::deployment::{Deployment, Host, NODES};
use super::judge::GRACE_PERIOD;
use super::operator::Operator;
use super::population::Population;
use crate::support::{Freezer, now_ns};

/// Outlasts the grace period, so the errors must end while the node is still sick.
const SICKNESS: Duration = Duration::from_secs(60);

/// The limit of this policy is never reached, so each check that is decided must also be replicated.
const FLOOD: &str = "debug load --policy upload-bytes --keys 1 --route others --duration 30s \
    --batch 256 --concurrency 1024 --connections 8 --threads 1 --deadline 3s";

const FLOODED_KEY: &str = "upload-bytes key-0";

#[derive(Debug, Clone, Copy)]
enum Event {
    RollingRestart,
    TokenRotation,
    Sickness,
    Flood,
    CertificateRotation,
    Replacement,
    Backup,
}

impl Event {
    const ALL: [Self; 7] = [
        Self::RollingRestart,
        Self::TokenRotation,
        Self::Sickness,
        Self::Flood,
        Self::CertificateRotation,
        Self::Replacement,
        Self::Backup,
    ];
}

pub(super) struct Events<'a, 'd> {
    operator: &'a Operator,
    deployment: &'a mut Deployment<'d>,
    application: &'a Application<'a>,
    population: &'a Population,
    faults_ns: Vec<u64>,
}

impl<'a, 'd> Events<'a, 'd> {
    pub(super) const fn new(
        operator: &'a Operator,
        deployment: &'a mut Deployment<'d>,
        application: &'a Application<'a>,
        population: &'a Population,
    ) -> Self {
        Self {
            operator,
            deployment,
            application,
            population,
            faults_ns: Vec::new(),
        }
    }

    /// The times at which a node was killed or fell sick.
    pub(super) fn into_faults_ns(self) -> Vec<u64> {
        self.faults_ns
    }

    /// Runs every event once, and then repeats them until `duration` is over.
    /// Panics if a step fails.
    pub(super) fn run(&mut self, duration: Duration) {
        let started = mono_now();
        let elapsed = || mono_now().since(started);
        let interval = duration.min(ROUND) / u32::try_from(Event::ALL.len()).unwrap();
        let mut due = interval / 2;
        for (number, event) in Event::ALL.into_iter().cycle().enumerate() {
            let round = number / Event::ALL.len();
            sleep(due.min(duration).saturating_sub(elapsed()));
            if round > 0 && elapsed() >= duration {
                break;
            }
            due += interval;

            self.operator.note(&format!("{event:?}"));
            match event {
                Event::RollingRestart => self.restart_in_turn(),
                Event::TokenRotation => self.rotate_token(round),
                Event::Sickness => self.freeze_repeatedly(),
                Event::Flood => self.flood(),
                Event::CertificateRotation => self.rotate_certificates(),
                Event::Replacement => self.kill_and_replace(),
                Event::Backup => self.back_up(),
            }
            self.operator.wait_until_healthy();
            let keys: Vec<_> = self
                .deployment
                .hosts()
                .iter()
                .map(Host::keys_in_memory)
                .collect();
            self.operator
                .note(&format!("  healthy, with {keys:?} keys in memory"));
        }
    }

    /// `operations/upgrading.md`, "Rolling restart".
    fn restart_in_turn(&mut self) {
        for host in self.deployment.hosts() {
            let node = host.quic;
            self.operator.run(&format!(
                "ratelimitctl node ok-to-stop --wait 10min --node {node}"
            ));
            self.operator.note(&format!("  restarting {}", host.name));
            host.node().stop();
            host.start();
        }
    }

    /// `operations/access-control.md`, "Rotate or revoke a token".
    fn rotate_token(&mut self, round: usize) {
        let old = self.deployment.client_token().to_owned();
        let new = format!("client-{round}.token");
        self.operator
            .run(&format!("umask 077; openssl rand -hex 32 > {new}"));
        self.deployment.set_client_tokens(&[&old, &new]);
        self.application.deploy(self.deployment);
        self.deployment.set_client_tokens(&[&new]);

        for url in self.deployment.urls() {
            let status = self.operator.run(&format!(
                "curl -sS --noproxy '*' -o /dev/null -w '%{{http_code}}' --cacert certs/ca.pem \
                 -H \"Authorization: Bearer $(cat {old})\" '{url}/v1/check/api?key=user-42'"
            ));
            assert_eq!(status, "401", "{url} still accepts the old token");
        }
    }

    /// `runbooks/node-down.md`, "A node is unfit".
    fn freeze_repeatedly(&mut self) {
        let host = &mut self.deployment.hosts()[rand::random_range(0..NODES)];
        self.operator
            .note(&format!("  {} keeps freezing", host.name));
        self.faults_ns.push(now_ns());
        let freezer = Freezer::start(host.node());
        sleep(SICKNESS);
        let (Ok(status) | Err(status)) = self.operator.try_run("ratelimitctl status");
        drop(freezer);
        let verdict = status.lines().next().unwrap();
        self.operator
            .note(&format!("  cured; the status was: {verdict}"));
    }

    /// `concepts/floods.md`. One key gets more checks than the nodes can decide. That is no fault, so
    /// it excuses no error of the application.
    ///
    /// Slots may move, because the flood's sender and the other nodes can take a node's cores away.
    /// The stage `overload` keeps the sender off those cores, and there no slot may move.
    fn flood(&self) {
        let operator = self.operator;
        let json = |command: &str| -> Value {
            let output = operator.run(&format!("ratelimitctl {command} -o json"));
            // What the command wrote to stderr follows the JSON.
            let mut values = serde_json::Deserializer::from_str(&output).into_iter();
            values.next().unwrap().unwrap()
        };
        let number = |value: &Value| value.as_u64().unwrap_or(0);

        operator.run(&format!("ratelimitctl reset {FLOODED_KEY}"));
        let report = json(FLOOD);
        let allowed = number(&report["allowed"]);
        let errors = &report["errors_by_kind"];
        operator.note(&format!(
            "  {allowed} checks were allowed; errors: {errors}"
        ));
        assert!(number(&errors["key_overloaded"]) > 0, "that was no flood");
        assert!(allowed > 0, "the nodes have stopped deciding");

        let used = number(&json(&format!("usage {FLOODED_KEY}"))["limits"][0]["used"]);
        assert!(used >= allowed, "only {used} permits are counted");
    }

    /// `operations/certificates.md`, "Renew node certificates" and "Revoke a certificate".
    fn rotate_certificates(&mut self) {
        let operator = self.operator;
        for host in self.deployment.hosts() {
            let name = host.name.clone();
            operator.run(&format!("cp {name}/node.pem {name}-old.pem"));
            host.install_new_certificate(operator);
            host.reload("reloaded the HTTPS certificate");
            operator.wait_until_healthy();

            let issued = fs::read_to_string(operator.dir().join(&name).join("node.pem")).unwrap();
            let served = operator.run(&format!("openssl s_client -connect {}", host.https));
            assert!(
                served.contains(&issued),
                "{name} serves its old certificate"
            );
        }

        // Until now, the nodes have kept the connections that use the old certificates.
        operator.note("  revoking the old certificates");
        for Host { name, .. } in self.deployment.hosts() {
            operator.run(&format!(
                "ratelimitctl certs revoke {name}-old.pem --ca certs"
            ));
        }
        for host in self.deployment.hosts() {
            host.install_revocation_lists(operator);
            host.reload("reloaded the revocation list");
        }
    }

    /// `operations/lost-nodes.md`, "A node that is gone for good".
    fn kill_and_replace(&mut self) {
        self.faults_ns.push(now_ns());
        let dead = self.deployment.kill_oldest();
        self.operator.note(&format!("  killed {}", dead.name));
        // The kill must not excuse errors that the repair causes.
        sleep(GRACE_PERIOD);

        self.operator
            .run(&format!("ratelimitctl node remove {} --yes", dead.quic));
        let new = self.deployment.add_host();
        self.operator
            .note(&format!("  removed it; starting {}", new.name));
        new.start();
        self.operator.wait_until_healthy();
        self.application.deploy(self.deployment);
    }

    /// `operations/backup.md`, "Take a backup".
    fn back_up(&self) {
        let output = self.operator.run("ratelimitctl backup limits.backup");
        self.operator.note(&format!("  {}", output.trim()));
        // As in "backed up 100,040 rows".
        let rows = output.split(' ').nth(2).unwrap().replace(',', "");
        assert!(rows.parse::<usize>().unwrap() >= self.population.size());
    }
}

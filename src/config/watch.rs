//! Reloads the policy file when it changes.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use notify::{RecommendedWatcher, RecursiveMode, Watcher, WatcherKind};
use ratelimit_core::policy::PolicySet;
use tokio::sync::Notify;
use tokio::time::{sleep, timeout};
use xxhash_rust::xxh3::xxh3_128;

use super::diagnostic::{ConfigError, Diagnostic, Validated};
use super::policies::{self, PolicyFile};
use super::source::{SourceFile, read_file};

/// The file is read only after this long without events, because editors write in several steps.
const DEBOUNCE: Duration = Duration::from_millis(200);

/// Bounds the delay in a directory where events never stop.
const MAX_DEBOUNCE_ROUNDS: usize = 10;

/// Polling interval while the watch works. Some file systems never deliver events.
const SLOW_POLL_INTERVAL: Duration = Duration::from_secs(30);

/// Polling interval when no watch could be set up.
const FAST_POLL_INTERVAL: Duration = Duration::from_secs(3);

/// Watches a policy file for changes.
///
/// Editors rename a new file over the old one and Kubernetes swaps a symlink in the path, so this
/// watches the directories of the path and of its target. An event only triggers a comparison of
/// the file's hash.
///
/// Diagnostics are returned without excerpts, so they are safe to log. Reading the file blocks the
/// thread.
#[derive(Debug)]
pub struct PolicyFileWatcher {
    file: PolicyFile,
    events: Arc<Notify>,
    /// `None` after falling back to polling.
    watcher: Option<RecommendedWatcher>,
    watched_dirs: BTreeSet<PathBuf>,
    /// Hash of the contents at the last load, or `None` if the file was unreadable.
    last_hash: Option<u128>,
    last_valid_text: String,
    poll_interval: Duration,
    /// An event was consumed but not handled yet. Keeps [`Self::changed`] cancel safe.
    event_pending: bool,
}

impl PolicyFileWatcher {
    /// Starts watching `file`. Call [`Self::load`] next; a change in between is not missed.
    pub fn start(file: PolicyFile) -> Self {
        let events = Arc::new(Notify::new());
        let mut this = Self {
            file,
            watcher: new_watcher(Arc::clone(&events)),
            events,
            watched_dirs: BTreeSet::new(),
            last_hash: None,
            last_valid_text: String::new(),
            poll_interval: SLOW_POLL_INTERVAL,
            event_pending: false,
        };
        if this.watcher.is_some() {
            this.refresh_watches();
        } else {
            this.fall_back_to_polling("file system notifications are unavailable");
        }
        this
    }

    /// Returns the watched file.
    pub const fn file(&self) -> &PolicyFile {
        &self.file
    }

    /// Returns the text of the last valid file, or an empty string if there was none.
    pub fn text(&self) -> &str {
        &self.last_valid_text
    }

    /// Reads the file now, even if it has not changed.
    ///
    /// # Errors
    /// Returns [`ConfigError`] if the file is unreadable or invalid. The caller should keep its
    /// active policies.
    pub fn load(&mut self) -> Result<Validated<PolicySet>, ConfigError> {
        let path = self.file.path();
        let bytes = read_file(path);
        self.last_hash = bytes.as_deref().ok().map(xxh3_128);
        let source = SourceFile::from_bytes(&path.display().to_string(), &bytes?)
            .map_err(ConfigError::without_excerpts)?;
        let mut set =
            policies::parse(&source, self.file.purpose).map_err(ConfigError::without_excerpts)?;
        set.warnings.iter_mut().for_each(Diagnostic::remove_excerpt);
        source.text().clone_into(&mut self.last_valid_text);
        Ok(set)
    }

    /// Waits until the contents differ from the last load, then loads the file.
    ///
    /// This method is cancel safe: the next call returns a change that this one did not.
    ///
    /// # Errors
    /// As for [`Self::load`]. Each invalid version of the file is reported once.
    pub async fn changed(&mut self) -> Result<Validated<PolicySet>, ConfigError> {
        loop {
            if !self.event_pending {
                let event = timeout(self.poll_interval, self.events.notified()).await;
                self.event_pending = event.is_ok();
            }
            if self.event_pending {
                self.debounce().await;
                self.event_pending = false;
            }
            self.refresh_watches();
            let hash = read_file(self.file.path()).as_deref().ok().map(xxh3_128);
            if hash != self.last_hash {
                return self.load();
            }
        }
    }

    async fn debounce(&self) {
        for _ in 0..MAX_DEBOUNCE_ROUNDS {
            sleep(DEBOUNCE).await;
            // An event during the sleep has left a permit in `events`.
            let event = timeout(Duration::ZERO, self.events.notified()).await;
            if event.is_err() {
                return;
            }
        }
    }

    /// Moves the watches to the directories that the path currently resolves to.
    fn refresh_watches(&mut self) {
        let Some(watcher) = &mut self.watcher else {
            return;
        };
        let mut dirs = dirs_to_watch(self.file.path());
        for dir in self.watched_dirs.difference(&dirs) {
            // This fails if the directory was removed, which also removed its watch.
            if let Err(error) = watcher.unwatch(dir) {
                tracing::debug!(dir = %dir.display(), %error, "failed to unwatch directory");
            }
        }
        // Renew existing watches too: a directory that was recreated has lost its watch.
        // On macOS it has not, and each renewal would add another watch of the same path.
        let keeps_watches = RecommendedWatcher::kind() == WatcherKind::Fsevent;
        dirs.retain(|dir| {
            if keeps_watches && self.watched_dirs.contains(dir) {
                return true;
            }
            let result = watcher.watch(dir, RecursiveMode::NonRecursive);
            if let Err(error) = &result {
                tracing::debug!(dir = %dir.display(), %error, "failed to watch directory");
            }
            result.is_ok()
        });
        self.watched_dirs = dirs;
        if self.watched_dirs.is_empty() {
            self.fall_back_to_polling("its directory cannot be watched");
        }
    }

    fn fall_back_to_polling(&mut self, reason: &str) {
        self.watcher = None;
        self.poll_interval = FAST_POLL_INTERVAL;
        tracing::warn!(
            file = %self.file.path().display(),
            reason,
            interval_s = FAST_POLL_INTERVAL.as_secs(),
            "cannot watch the policy file; falling back to polling"
        );
    }
}

fn new_watcher(events: Arc<Notify>) -> Option<RecommendedWatcher> {
    notify::recommended_watcher(move |event: notify::Result<notify::Event>| {
        // Our own reads cause access events. An error may mean that events were lost.
        if !event.is_ok_and(|event| event.kind.is_access()) {
            events.notify_one();
        }
    })
    .inspect_err(|error| tracing::debug!(%error, "failed to create a file watcher"))
    .ok()
}

/// Returns the directory of `path` and the directory of the file that it resolves to.
fn dirs_to_watch(path: &Path) -> BTreeSet<PathBuf> {
    let parent = |path: &Path| match path.parent() {
        Some(parent) if parent.as_os_str().is_empty() => Some(PathBuf::from(".")),
        parent => parent.map(Path::to_owned),
    };
    let link_dir = parent(path).and_then(|dir| dir.canonicalize().ok());
    let target_dir = path.canonicalize().ok().as_deref().and_then(parent);
    link_dir.into_iter().chain(target_dir).collect()
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::symlink;

    use tempfile::TempDir;

    use super::*;

    const FILE: &str = "limits.toml";

    /// Reached only if a change goes unnoticed.
    const TEST_TIMEOUT: Duration = Duration::from_secs(60);

    fn write_limit(dir: &TempDir, name: &str, limit: &str) {
        let text = format!("policy.p.limit = \"{limit}\"");
        fs::write(dir.path().join(name), text).unwrap();
    }

    fn start(dir: &TempDir, name: &str) -> PolicyFileWatcher {
        PolicyFileWatcher::start(PolicyFile::new(dir.path().join(name)))
    }

    /// Starts a watcher that can notice a change in time only through an event.
    fn start_without_polling(dir: &TempDir) -> PolicyFileWatcher {
        let mut watcher = start(dir, FILE);
        assert!(watcher.watcher.is_some());
        watcher.poll_interval = 2 * TEST_TIMEOUT;
        watcher.load().unwrap();
        watcher
    }

    fn watched_file() -> (TempDir, PolicyFileWatcher) {
        let dir = tempfile::tempdir().unwrap();
        write_limit(&dir, FILE, "1/s");
        let watcher = start_without_polling(&dir);
        (dir, watcher)
    }

    async fn next_change(watcher: &mut PolicyFileWatcher) -> Result<PolicySet, ConfigError> {
        let change = timeout(TEST_TIMEOUT, watcher.changed()).await;
        change.expect("change not noticed").map(|set| set.value)
    }

    async fn next_limit(watcher: &mut PolicyFileWatcher) -> String {
        let set = next_change(watcher).await.unwrap();
        set.policies["p"].limits.to_string()
    }

    #[tokio::test]
    async fn reloads_a_file_written_in_place() {
        let (dir, mut watcher) = watched_file();
        for limit in ["2/s", "3/s"] {
            write_limit(&dir, FILE, limit);
            assert_eq!(next_limit(&mut watcher).await, limit);
        }
    }

    #[tokio::test]
    async fn reloads_a_file_replaced_by_rename() {
        let (dir, mut watcher) = watched_file();
        for limit in ["2/s", "3/s"] {
            write_limit(&dir, ".new", limit);
            fs::rename(dir.path().join(".new"), dir.path().join(FILE)).unwrap();
            assert_eq!(next_limit(&mut watcher).await, limit);
        }
    }

    #[tokio::test]
    async fn follows_a_kubernetes_symlink_swap() {
        let dir = tempfile::tempdir().unwrap();
        let path = |name: &str| dir.path().join(name);
        fs::create_dir(path("..1")).unwrap();
        write_limit(&dir, "..1/limits.toml", "1/s");
        symlink("..1", path("..data")).unwrap();
        symlink("..data/limits.toml", path(FILE)).unwrap();
        let mut watcher = start_without_polling(&dir);
        for (version, limit) in [("..2", "2/s"), ("..3", "3/s")] {
            fs::create_dir(path(version)).unwrap();
            write_limit(&dir, &format!("{version}/limits.toml"), limit);
            symlink(version, path("..data_tmp")).unwrap();
            fs::rename(path("..data_tmp"), path("..data")).unwrap();
            assert_eq!(next_limit(&mut watcher).await, limit);
        }
        // The new target of the link is watched too.
        write_limit(&dir, "..3/limits.toml", "4/s");
        assert_eq!(next_limit(&mut watcher).await, "4/s");
    }

    #[test]
    fn diagnostics_never_contain_override_keys() {
        let dir = tempfile::tempdir().unwrap();
        let mut watcher = start(&dir, FILE);
        for lines in [
            "[policy.a.override]\n\"me@home\" = \"5/fortnight\"",
            "[policy.a.override]\n\"me@home\" = 5",
            "[policy.a.override]\n\"me@home\" = []",
            "[policy.a.override]\n\"me@home\" = [\"5/min\", \"5/min\"]",
            "[policy.a.override]\n\"me@home*.\" = \"5/min\"",
            "[policy.a.override]\n\"me@home\" = \"5/min\"\n\"me@home\" = \"6/min\"",
            "[policy.a.override]\n\"me@home = \"5/min\"",
            "\"me@home\" = \"5/min\"",
        ] {
            let text = format!("[policy.a]\nlimit = \"1/s\"\n{lines}\n");
            fs::write(dir.path().join(FILE), &text).unwrap();
            let diagnostics = match watcher.load() {
                Ok(set) => set.warnings,
                Err(error) => error.diagnostics().to_vec(),
            };
            assert!(!diagnostics.is_empty(), "{text}");
            for rendered in diagnostics.iter().map(ToString::to_string) {
                assert!(rendered.contains("limits.toml:"), "{rendered}");
                assert!(!rendered.contains("me@home"), "{rendered}");
            }
        }
    }

    #[tokio::test]
    async fn reports_an_invalid_file_once_and_loads_the_next_valid_one() {
        let (dir, mut watcher) = watched_file();
        write_limit(&dir, FILE, "1/sek");
        let error = next_change(&mut watcher).await.unwrap_err();
        assert!(error.to_string().contains("did you mean `sec`?"), "{error}");
        fs::remove_file(dir.path().join(FILE)).unwrap();
        let error = next_change(&mut watcher).await.unwrap_err();
        assert!(matches!(error, ConfigError::Read { .. }), "{error}");
        write_limit(&dir, FILE, "2/s");
        assert_eq!(next_limit(&mut watcher).await, "2/s");
    }

    #[tokio::test]
    async fn ignores_other_files_and_unchanged_contents() {
        let (dir, mut watcher) = watched_file();
        write_limit(&dir, "other.toml", "9/s");
        write_limit(&dir, FILE, "1/s");
        let change = timeout(3 * DEBOUNCE, watcher.changed()).await;
        assert!(change.is_err(), "{change:?}");
        write_limit(&dir, FILE, "2/s");
        assert_eq!(next_limit(&mut watcher).await, "2/s");
    }

    #[tokio::test]
    async fn polls_when_events_are_unavailable() {
        let (dir, mut watcher) = watched_file();
        watcher.fall_back_to_polling("test");
        assert!(watcher.watcher.is_none());
        assert_eq!(watcher.poll_interval, FAST_POLL_INTERVAL);
        watcher.poll_interval = Duration::from_millis(1);
        write_limit(&dir, FILE, "2/s");
        assert_eq!(next_limit(&mut watcher).await, "2/s");
    }

    #[tokio::test]
    async fn polls_for_a_missing_directory() {
        let dir = tempfile::tempdir().unwrap();
        let mut watcher = start(&dir, "later/limits.toml");
        assert!(watcher.watcher.is_none());
        watcher.poll_interval = Duration::from_millis(1);
        assert!(matches!(watcher.load(), Err(ConfigError::Read { .. })));
        fs::create_dir(dir.path().join("later")).unwrap();
        write_limit(&dir, "later/limits.toml", "2/s");
        assert_eq!(next_limit(&mut watcher).await, "2/s");
    }

    #[tokio::test]
    async fn changed_is_cancel_safe() {
        let (dir, mut watcher) = watched_file();
        write_limit(&dir, FILE, "2/s");
        // Wait for the event and put it back, so that the single poll below consumes it.
        watcher.events.notified().await;
        watcher.events.notify_one();
        tokio::select! {
            biased;
            change = watcher.changed() => panic!("{change:?}"),
            () = std::future::ready(()) => {}
        }
        assert!(watcher.event_pending);
        assert_eq!(next_limit(&mut watcher).await, "2/s");
    }
}

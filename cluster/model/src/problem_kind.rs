//! The kinds of problems, with their default alert delays and thresholds.

use std::fmt;
use std::str::FromStr;

use itertools::Itertools;
use skep_common::duration::SECOND_NS;

/// The unit of a problem kind's alert threshold.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Unit {
    /// Failed tasks of one replica within an hour.
    Failures,
    /// A share, as of a file system's bytes or a route's requests.
    Percent,
    /// The days until a certificate expires.
    Days,
    /// A duration in seconds.
    Seconds,
}

impl Unit {
    /// The unit's name, in the plural.
    pub fn name(self) -> &'static str {
        match self {
            Self::Failures => "failures",
            Self::Percent => "percent",
            Self::Days => "days",
            Self::Seconds => "seconds",
        }
    }

    /// The largest alert threshold allowed for this unit. The smallest is 1.
    pub fn max(self) -> u64 {
        match self {
            Self::Failures | Self::Percent => 100,
            Self::Days => 36_500,
            Self::Seconds => 7 * 86_400,
        }
    }
}

macro_rules! kinds {
    ($($variant:ident $name:literal, $delay_seconds:literal, $threshold:expr, $description:literal;)*) => {
        /// A kind of problem.
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub enum Kind {
            $(#[doc = $description] $variant,)*
        }

        impl Kind {
            /// Every kind, in the order in which problems are listed: causes before their effects.
            pub const ALL: &'static [Self] = &[$(Self::$variant,)*];

            /// The name in `skep status`, metrics and alerts.
            pub fn name(self) -> &'static str {
                match self { $(Self::$variant => $name,)* }
            }

            /// How long a problem must last before it is alerted.
            pub fn default_delay_ns(self) -> i64 {
                let seconds: i64 = match self { $(Self::$variant => $delay_seconds,)* };
                seconds * SECOND_NS
            }

            /// The default value at which a problem is reported, if this kind has a threshold.
            pub fn default_threshold(self) -> Option<(u64, Unit)> {
                match self { $(Self::$variant => $threshold,)* }
            }
        }
    };
}

kinds! {
    Quorum "quorum", 300, None, "a manager is out, and one more failure would lose the quorum";
    ManagerFailed "manager-failed", 120, None, "a manager's node is up, but it takes no part in Raft";
    NodeDown "node-down", 120, None, "a node that is not drained does not answer";
    NodeNetwork "node-network", 120, None, "a node cannot set up its networks, or its host blocks their traffic";
    Tunnel "tunnel", 120, None, "a node does not answer through the overlay's tunnel";
    Unencrypted "unencrypted", 300, None, "an overlay's traffic goes between public addresses in plain text";
    Disk "disk", 0, Some((90, Unit::Percent)), "a node's disk is nearly full, or does not work";
    Clock "clock", 120, Some((30, Unit::Seconds)), "a node's clock differs from the others";
    LoopStalled "loop-stalled", 0, None, "a part of a node's agent makes no progress";
    FeatureFailed "feature-failed", 120, None, "an optional feature of a node's agent does not work";
    NodeCertificate "node-certificate", 300, Some((14, Unit::Days)), "a node has not renewed its certificate";
    CaCertificate "ca-certificate", 0, Some((90, Unit::Days)), "the swarm's root or the routes' internal CA expires soon";
    VolumeData "volume-data", 0, None, "a volume does not have the data that its service needs";
    ServiceDown "service-down", 120, None, "no task of a service runs";
    ServiceDegraded "service-degraded", 120, None, "some tasks of a service do not run";
    CrashLoop "crash-loop", 120, Some((crate::CRASH_LOOP_FAILURES, Unit::Failures)), "a service's tasks keep failing";
    OutOfMemory "out-of-memory", 120, Some((600, Unit::Seconds)), "a process of a task was recently killed for lack of memory";
    UpdateFailed "update-failed", 0, None, "an update has paused, or was rolled back automatically";
    UpdateWaiting "update-waiting", 120, Some((600, Unit::Seconds)), "an update or a release cannot continue by itself";
    JobFailed "job-failed", 0, None, "a job, or the last run of a cron job, has failed";
    JobMissed "job-missed", 0, None, "the last run of a cron job was skipped";
    JobWaiting "job-waiting", 120, Some((3600, Unit::Seconds)), "a job cannot start, or does not end";
    ReleaseFailed "release-failed", 0, None, "the latest release of a stack has failed";
    BackupFailed "backup-failed", 0, None, "the latest backup has failed, or is lost";
    BackupOverdue "backup-overdue", 300, None, "scheduled backups are not made";
    BackupCheck "backup-check", 0, None, "a check, verification or prune of backups has failed, or one node alone has them";
    Proxy "proxy", 120, None, "the HTTP proxy does not run where it should";
    Route "route", 120, Some((20, Unit::Percent)), "a route cannot be served, or a share of its recent requests fail";
    RouteCertificate "route-certificate", 300, Some((14, Unit::Days)), "a route's certificate cannot be obtained, or expires soon";
    AlertTarget "alert-target", 300, None, "alerts cannot be delivered to a target";
    Port "port", 120, None, "a service's tasks do not answer on a port";
}

impl Kind {
    /// Validates an alert threshold for this kind of problem.
    ///
    /// # Errors
    /// If the kind has no threshold, or the value is out of range.
    pub fn check_threshold(self, value: u64) -> Result<(), String> {
        let (_, unit) = self.default_threshold().ok_or_else(|| format!("{self} has no threshold, only a delay"))?;
        match (1..=unit.max()).contains(&value) {
            true => Ok(()),
            false => Err(format!("the threshold of {self} must be from 1 to {} {}", unit.max(), unit.name())),
        }
    }
}

impl fmt::Display for Kind {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(self.name())
    }
}

impl FromStr for Kind {
    type Err = String;

    fn from_str(name: &str) -> Result<Self, String> {
        let matching_kind = Self::ALL.iter().copied().find(|kind| kind.name() == name);
        matching_kind
            .ok_or_else(|| format!("unknown kind of problem {name:?}: use one of {}", Self::ALL.iter().join(", ")))
    }
}

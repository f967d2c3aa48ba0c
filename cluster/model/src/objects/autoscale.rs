//! The autoscaling policy: scales a service up quickly, and down only after fewer tasks would have sufficed for
//! minutes.

use skep_common::duration::SECOND_NS;

use super::{Autoscale, AutoscaleStatus, Service, Task};

/// Cooldown between scale-ups, so that new tasks can take their share of the load first.
const UP_PAUSE_NS: i64 = 30 * SECOND_NS;
/// How long fewer tasks must have been sufficient before scaling down.
const DOWN_AFTER_NS: i64 = 300 * SECOND_NS;
/// The load may deviate from its target by `1 / TOLERANCE` of the target.
const TOLERANCE: u64 = 10;
/// A load change smaller than this, in percent of a task's allowance, is not stored.
const MIN_CHANGE_PERCENT: u32 = 5;
/// CPU allowance of a task with neither a limit nor a reservation, in nano-CPUs.
const NANO_CPUS_DEFAULT: i64 = 1_000_000_000;

/// A task's resource usage, or the average of several, in percent of its allowance.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Load {
    /// CPU utilization.
    pub cpu_percent: u32,
    /// Memory utilization.
    pub memory_percent: u32,
}

fn percent(used_amount: u64, allotted_amount: i64) -> u32 {
    let allotted_amount = allotted_amount.max(1).unsigned_abs();
    u32::try_from(used_amount.saturating_mul(100) / allotted_amount).unwrap_or(u32::MAX)
}

impl Load {
    /// Computes a task's load from its usage in nano-CPUs and bytes.
    pub fn from_usage(task: &Task, nano_cpus: u64, memory_bytes: u64) -> Self {
        let resources = &task.spec.resources;
        let limit_or_reservation = |limit: i64, reservation: i64| if limit > 0 { limit } else { reservation };
        let cpu_allowance = limit_or_reservation(resources.limits.nano_cpus, resources.reservations.nano_cpus);
        let memory_allowance = limit_or_reservation(resources.limits.memory_bytes, resources.reservations.memory_bytes);
        Self {
            cpu_percent: percent(nano_cpus, if cpu_allowance > 0 { cpu_allowance } else { NANO_CPUS_DEFAULT }),
            memory_percent: if memory_allowance > 0 { percent(memory_bytes, memory_allowance) } else { 0 },
        }
    }

    /// The average load of several tasks; `None` if there are none.
    pub fn average(loads: &[Self]) -> Option<Self> {
        let mean_of = |get_metric: fn(&Self) -> u32| {
            let sum: u64 = loads.iter().map(|load| u64::from(get_metric(load))).sum();
            u32::try_from(sum / loads.len().max(1) as u64).unwrap_or(u32::MAX)
        };
        (!loads.is_empty()).then(|| Self {
            cpu_percent: mean_of(|load| load.cpu_percent),
            memory_percent: mean_of(|load| load.memory_percent),
        })
    }
}

/// The number of tasks that `load` requires, given the number now running.
fn replicas_for_load(limits: &Autoscale, load: Load, running_tasks: u64) -> u64 {
    let needed_replicas = |load: u32, target_percent: u32| {
        let (load, target_percent) = (u64::from(load), u64::from(target_percent));
        match target_percent {
            0 => 0,
            _ if load.abs_diff(target_percent).saturating_mul(TOLERANCE) <= target_percent => running_tasks,
            _ => running_tasks.saturating_mul(load).div_ceil(target_percent),
        }
    };
    needed_replicas(load.cpu_percent, limits.cpu_percent)
        .max(needed_replicas(load.memory_percent, limits.memory_percent))
}

impl Service {
    /// The replica count after autoscaling, given the count in the spec.
    pub fn effective_replicas(&self, replicas: u64) -> u64 {
        let Some(limits) = &self.spec.autoscale else { return replicas };
        let desired_replicas = self.autoscale.map_or(replicas, |status| status.replicas);
        desired_replicas.min(limits.max_replicas).max(limits.min_replicas)
    }

    /// The autoscale status after `running_tasks` tasks had this load; `None` if it is unchanged. `replicas` is the count in
    /// the spec, `now_ns` is in nanoseconds since the epoch.
    pub fn next_autoscale_status(
        &self,
        replicas: u64,
        average_load: Load,
        running_tasks: u64,
        now_ns: i64,
    ) -> Option<AutoscaleStatus> {
        let limits = self.spec.autoscale.as_ref()?;
        let current_replicas = self.effective_replicas(replicas);
        let previous_status =
            self.autoscale.unwrap_or(AutoscaleStatus { replicas: current_replicas, ..AutoscaleStatus::default() });
        let mut status = AutoscaleStatus { replicas: current_replicas, ..previous_status };
        // These timestamps may come from a clock that was ahead.
        status.changed_at_ns = status.changed_at_ns.min(now_ns);
        status.fewer_since_ns = status.fewer_since_ns.min(now_ns);
        let desired_replicas = match replicas_for_load(limits, average_load, running_tasks) {
            // The running tasks are overloaded, so do not scale down just because other replicas are missing.
            needed_replicas if needed_replicas > running_tasks => {
                replicas_for_load(limits, average_load, running_tasks.min(current_replicas)).max(current_replicas)
            }
            // A task that overlaps with the task that it replaces must not cause a scale-up.
            sufficient_replicas => sufficient_replicas.min(current_replicas),
        };
        // At most double the replicas, because the load of new tasks is not yet representative.
        let desired_replicas = desired_replicas.min(current_replicas.saturating_mul(2).max(1));
        let desired_replicas = desired_replicas.min(limits.max_replicas).max(limits.min_replicas);
        if desired_replicas >= current_replicas {
            (status.fewer_since_ns, status.fewer_replicas) = (0, 0);
            if desired_replicas > current_replicas
                && now_ns >= previous_status.changed_at_ns.saturating_add(UP_PAUSE_NS)
            {
                (status.replicas, status.changed_at_ns) = (desired_replicas, now_ns);
            }
        } else {
            status.fewer_replicas = status.fewer_replicas.max(desired_replicas);
            if status.fewer_since_ns == 0 {
                status.fewer_since_ns = now_ns;
            } else if now_ns >= status.fewer_since_ns.saturating_add(DOWN_AFTER_NS) {
                (status.replicas, status.changed_at_ns) = (status.fewer_replicas, now_ns);
                (status.fewer_since_ns, status.fewer_replicas) = (0, 0);
            }
        }
        let exceeds_change_threshold =
            |old_percent: u32, new_percent: u32| old_percent.abs_diff(new_percent) >= MIN_CHANGE_PERCENT;
        let load_changed = exceeds_change_threshold(previous_status.cpu_percent, average_load.cpu_percent)
            || exceeds_change_threshold(previous_status.memory_percent, average_load.memory_percent);
        if status == previous_status && !load_changed && self.autoscale.is_some() {
            return None;
        }
        (status.cpu_percent, status.memory_percent) = (average_load.cpu_percent, average_load.memory_percent);
        Some(status)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::objects::{Mode, ServiceSpec};

    /// Applies a CPU load for `seconds`, sampled every 15 seconds, and returns the resulting replica count.
    fn under(service: &mut Service, clock: &mut i64, cpu_percent: u32, seconds: i64) -> u64 {
        for _ in 0..seconds / 15 {
            *clock += 15 * SECOND_NS;
            let load = Load { cpu_percent, memory_percent: 0 };
            if let Some(status) = service.next_autoscale_status(2, load, service.effective_replicas(2), *clock) {
                service.autoscale = Some(status);
            }
        }
        service.effective_replicas(2)
    }

    fn service() -> Service {
        let autoscale = Autoscale { min_replicas: 2, max_replicas: 10, cpu_percent: 70, memory_percent: 0 };
        let spec = ServiceSpec { autoscale: Some(autoscale), mode: Mode::Replicated(2), ..ServiceSpec::default() };
        Service { spec, ..Service::default() }
    }

    #[test]
    fn autoscaler_scales_up_quickly_and_down_slowly() {
        let (mut service, mut clock) = (service(), 1_000 * SECOND_NS);
        assert_eq!(under(&mut service, &mut clock, 75, 60), 2, "near enough");
        assert_eq!(under(&mut service, &mut clock, 140, 15), 4, "at once");
        assert_eq!(under(&mut service, &mut clock, 140, 15), 4, "the new ones are given time");
        assert_eq!(under(&mut service, &mut clock, 700, 60), 10, "never more than allowed");
        assert_eq!(under(&mut service, &mut clock, 7, 285), 10, "a lull is no reason");
        assert_eq!(under(&mut service, &mut clock, 35, 30), 5, "as many as were needed at most meanwhile");
        assert_eq!(under(&mut service, &mut clock, 0, 400), 2, "never fewer than allowed");
    }

    #[test]
    fn autoscaler_uses_the_higher_of_cpu_and_memory_demand() {
        let limits = Autoscale { min_replicas: 1, max_replicas: 10, cpu_percent: 50, memory_percent: 20 };
        let tasks = |cpu_percent, memory_percent| replicas_for_load(&limits, Load { cpu_percent, memory_percent }, 2);
        assert_eq!([tasks(10, 60), tasks(100, 10), tasks(10, 10)], [6, 4, 1]);
    }

    #[test]
    fn autoscale_status_ignores_small_load_changes() {
        let (mut service, mut clock) = (service(), 1_000 * SECOND_NS);
        under(&mut service, &mut clock, 70, 15);
        assert_eq!(service.next_autoscale_status(2, Load { cpu_percent: 72, memory_percent: 0 }, 2, clock), None);
        assert!(service.next_autoscale_status(2, Load { cpu_percent: 76, memory_percent: 0 }, 2, clock).is_some());
    }

    #[test]
    fn autoscale_load_is_percent_of_task_reservation_or_limit() {
        let mut task = Task::default();
        assert_eq!(Load::from_usage(&task, 500_000_000, 1 << 20), Load { cpu_percent: 50, memory_percent: 0 });
        task.spec.resources.reservations.nano_cpus = 250_000_000;
        task.spec.resources.limits.memory_bytes = 4 << 20;
        let load = Load::from_usage(&task, 500_000_000, 1 << 20);
        assert_eq!(load, Load { cpu_percent: 200, memory_percent: 25 });
        assert_eq!(Load::average(&[load, Load::default()]), Some(Load { cpu_percent: 100, memory_percent: 12 }));
        assert_eq!(Load::average(&[]), None);
    }

    /// The replica count of a service that had `replicas`, after `running` tasks have sustained this load.
    fn after(replicas: u64, running: u64, cpu_percent: u32) -> u64 {
        let mut service = service();
        for now_ns in [DOWN_AFTER_NS, 2 * DOWN_AFTER_NS] {
            let load = Load { cpu_percent, memory_percent: 0 };
            service.autoscale = service.next_autoscale_status(replicas, load, running, now_ns).or(service.autoscale);
        }
        service.effective_replicas(replicas)
    }

    #[test]
    fn autoscaler_does_not_scale_up_for_overlapping_replacement_task() {
        assert_eq!([50, 70].map(|load| after(2, 3, load)), [2, 2]);
        assert!(after(2, 3, 140) > 2);
    }

    #[test]
    fn autoscaler_does_not_scale_down_while_remaining_tasks_are_overloaded() {
        assert_eq!([100, 35].map(|load| after(10, 4, load)), [10, 2]);
    }

    #[test]
    fn autoscale_status_is_clamped_to_changed_replica_limits() {
        let status = AutoscaleStatus { replicas: 20, cpu_percent: 70, ..AutoscaleStatus::default() };
        let service = Service { autoscale: Some(status), ..service() };
        let status = service.next_autoscale_status(2, Load { cpu_percent: 70, memory_percent: 0 }, 10, SECOND_NS);
        assert_eq!(status.map(|status| status.replicas), Some(10));
    }

    #[test]
    fn autoscaler_keeps_scaling_after_clock_is_set_back() {
        let (mut service, mut clock) = (service(), 10_000 * SECOND_NS);
        assert_eq!(under(&mut service, &mut clock, 140, 15), 4);
        clock -= 3600 * SECOND_NS;
        assert_eq!(under(&mut service, &mut clock, 140, 45), 8);
        assert_eq!(under(&mut service, &mut clock, 7, 15), 8);
        clock -= 3600 * SECOND_NS;
        assert_eq!(under(&mut service, &mut clock, 7, 315), 2);
    }
}

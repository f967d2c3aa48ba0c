//! Resource accounting for a node: the CPU, memory and generic resources (counted or named) left after its tasks'
//! reservations.

use std::collections::{BTreeMap, BTreeSet};

use super::{ResourceUnits, Resources, Task};

/// A kind of host resource.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum ResourceKind {
    /// CPU, in nano-CPUs.
    Cpus,
    /// Memory, in bytes.
    Memory,
    /// A generic resource, by kind name.
    Generic(String),
}

/// A node's free resources; negative if overcommitted.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct FreeResources {
    nano_cpus: i64,
    memory_bytes: i64,
    counted: BTreeMap<String, i64>,
    named_units: BTreeMap<String, BTreeSet<String>>,
}

/// The amount of each resource kind in a reservation.
fn requested_amounts(reservation: &Resources) -> impl Iterator<Item = (ResourceKind, i64)> + '_ {
    let cpu_and_memory =
        [(ResourceKind::Cpus, reservation.nano_cpus), (ResourceKind::Memory, reservation.memory_bytes)];
    let generic_amounts = reservation.generic.iter().map(|(kind, count)| (ResourceKind::Generic(kind.clone()), *count));
    cpu_and_memory.into_iter().chain(generic_amounts).filter(|(_, amount)| *amount > 0)
}

impl FreeResources {
    /// Starts with all of a node's resources free.
    pub fn from_total(total_resources: &Resources) -> Self {
        let unit_names = |units: &ResourceUnits| units.names.iter().cloned().collect();
        Self {
            nano_cpus: total_resources.nano_cpus,
            memory_bytes: total_resources.memory_bytes,
            counted: total_resources.generic.clone(),
            named_units: total_resources.named.iter().map(|(kind, units)| (kind.clone(), unit_names(units))).collect(),
        }
    }

    /// The free amount of a resource.
    pub fn free_amount(&self, kind: &ResourceKind) -> i64 {
        match kind {
            ResourceKind::Cpus => self.nano_cpus,
            ResourceKind::Memory => self.memory_bytes,
            ResourceKind::Generic(kind) => {
                let named_count =
                    self.named_units.get(kind).map_or(0, |names| i64::try_from(names.len()).unwrap_or(i64::MAX));
                self.counted.get(kind).copied().unwrap_or(0).saturating_add(named_count)
            }
        }
    }

    /// The resource kinds that are insufficient for a reservation, each with the requested amount.
    pub fn find_resource_shortages<'a>(
        &'a self,
        reservation: &'a Resources,
    ) -> impl Iterator<Item = (ResourceKind, i64)> + 'a {
        requested_amounts(reservation).filter(|(kind, amount)| self.free_amount(kind) < *amount)
    }

    /// The node's utilization in thousandths after removing `removed_count` reservations of size `reservation`. It is computed for the most
    /// used of the resource kinds that the reservation requests.
    pub fn utilization_permille(&self, total: &Self, reservation: &Resources, removed_count: usize) -> i64 {
        let removed_count = i64::try_from(removed_count).unwrap_or(i64::MAX);
        let used_permille = |(resource_kind, amount): (ResourceKind, i64)| {
            let total = total.free_amount(&resource_kind).max(1);
            let used_permille = total
                .saturating_sub(self.free_amount(&resource_kind))
                .saturating_sub(amount.saturating_mul(removed_count));
            used_permille.saturating_mul(1000) / total
        };
        requested_amounts(reservation).map(used_permille).max().unwrap_or(0)
    }

    /// Whether the node still has the resources that the task reserves, including the specific units assigned to it.
    pub fn has_capacity_for(&self, task: &Task) -> bool {
        let reservation = &task.spec.resources.reservations;
        let cpu_and_memory_fit =
            reservation.nano_cpus <= self.nano_cpus && reservation.memory_bytes <= self.memory_bytes;
        let Some(assigned_units) = &task.assigned_resources else {
            return cpu_and_memory_fit && self.find_resource_shortages(reservation).next().is_none();
        };
        let has_count =
            |(kind, count): (&String, &i64)| self.counted.get(kind).is_some_and(|free_units| free_units >= count);
        let has_units = |(kind, units): (&String, &ResourceUnits)| {
            self.named_units
                .get(kind)
                .is_some_and(|free_units| units.names.iter().all(|name| free_units.contains(name)))
        };
        cpu_and_memory_fit && assigned_units.generic.iter().all(has_count) && assigned_units.named.iter().all(has_units)
    }

    /// Deducts the reservation of a task that is or will be on the node.
    pub fn reserve_for_task(&mut self, task: &Task) {
        let reservation = &task.spec.resources.reservations;
        self.nano_cpus -= reservation.nano_cpus;
        self.memory_bytes -= reservation.memory_bytes;
        let assigned_units = task.assigned_resources.as_ref().unwrap_or(reservation);
        for (kind, count) in &assigned_units.generic {
            *self.counted.entry(kind.clone()).or_default() -= count;
        }
        for (kind, units) in &assigned_units.named {
            if let Some(free_units) = self.named_units.get_mut(kind) {
                units.names.iter().for_each(|name| _ = free_units.remove(name));
            }
        }
    }

    /// Reverses [`Self::reserve_for_task`].
    pub fn release_from_task(&mut self, task: &Task) {
        let reservation = &task.spec.resources.reservations;
        self.nano_cpus += reservation.nano_cpus;
        self.memory_bytes += reservation.memory_bytes;
        let assigned_units = task.assigned_resources.as_ref().unwrap_or(reservation);
        for (kind, count) in &assigned_units.generic {
            *self.counted.entry(kind.clone()).or_default() += count;
        }
        for (kind, units) in &assigned_units.named {
            self.named_units.entry(kind.clone()).or_default().extend(units.names.iter().cloned());
        }
    }

    /// The generic resources that a task with this reservation gets: the first names that are free, or a count. `None`
    /// when it reserves none.
    pub fn select_generic_resources(&self, reservation: &Resources) -> Option<Resources> {
        let mut selected_resources = Resources::default();
        for (kind, count) in reservation.generic.iter().filter(|(_, count)| **count > 0) {
            match self.named_units.get(kind) {
                Some(free_units) => {
                    let count = usize::try_from(*count).unwrap_or(usize::MAX);
                    let names = free_units.iter().take(count).cloned().collect();
                    selected_resources.named.insert(kind.clone(), ResourceUnits { names });
                }
                None => _ = selected_resources.generic.insert(kind.clone(), *count),
            }
        }
        (selected_resources != Resources::default()).then_some(selected_resources)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::objects::{ResourceRequirements, TaskSpec};

    fn node() -> FreeResources {
        let gpus = ResourceUnits { names: vec!["b".into(), "a".into(), "c".into()] };
        FreeResources::from_total(&Resources {
            nano_cpus: 4,
            memory_bytes: 8,
            generic: [("SSD".to_owned(), 2)].into(),
            named: [("GPU".to_owned(), gpus)].into(),
        })
    }

    fn reserving(kind: &str, count: i64) -> Resources {
        Resources { generic: [(kind.to_owned(), count)].into(), ..Resources::default() }
    }

    fn task(free: &FreeResources, reservations: Resources) -> Task {
        let assigned_resources = free.select_generic_resources(&reservations);
        let resources = ResourceRequirements { reservations, ..ResourceRequirements::default() };
        Task { spec: TaskSpec { resources, ..TaskSpec::default() }, assigned_resources, ..Task::default() }
    }

    #[test]
    fn generic_resources_are_reserved_by_unique_name_or_by_count() {
        let mut free = node();
        let first = task(&free, reserving("GPU", 2));
        assert_eq!(first.assigned_resources.clone().unwrap().named["GPU"].names, ["a", "b"]);
        free.reserve_for_task(&first);
        assert_eq!(free.free_amount(&ResourceKind::Generic("GPU".into())), 1);
        assert_eq!(task(&free, reserving("GPU", 1)).assigned_resources.unwrap().named["GPU"].names, ["c"]);
        free.reserve_for_task(&task(&free, reserving("SSD", 1)));
        let short: Vec<_> = free.find_resource_shortages(&reserving("SSD", 2)).collect();
        assert_eq!(short, [(ResourceKind::Generic("SSD".into()), 2)]);
        assert_eq!(free.select_generic_resources(&Resources { nano_cpus: 1, ..Resources::default() }), None);
    }

    #[test]
    fn task_does_not_fit_node_that_lost_its_assigned_generic_resource() {
        let gpu_task = task(&node(), reserving("GPU", 1));
        assert!(node().has_capacity_for(&gpu_task));
        let mut other = node();
        other.named_units.insert("GPU".into(), ["x".to_owned()].into());
        assert!(!other.has_capacity_for(&gpu_task), "another card is not the same");
        assert!(!FreeResources::default().has_capacity_for(&task(&node(), reserving("SSD", 1))));
        assert!(FreeResources::default().has_capacity_for(&Task::default()));
    }
}

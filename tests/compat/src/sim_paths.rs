//! The simulator's API in all releases. The unit tests of `skep-cluster` compile it too. Generated: do not edit.

check!(skep_cluster::sim::Container, () { let It { image: _, registry_auth: _, running: _, started: _, exit_code: _, sick: _, blobs: _, lease: _, memory_bytes: _, signals: _, busy_ns: _, .. }: It = x(); });
check!(skep_cluster::sim::Fate, () { match x::<It>() { It::Runs | It::Fails | It::FailsToStart | It::IsRejected | It::Completes | It::NeverReady | _ => {} }; });
check!(skep_cluster::sim::Large, () { let It { world: _, .. }: It = x(); It::new; It::add_service; It::add_service_with_network; It::lead; It::change_leader; It::heal; It::traffic; It::settle; });
check!(skep_cluster::sim::Machine, () { It::new; It::containers; It::running; It::set_fate; It::with(x(), x(), |_| x()); It::say; It::readers; It::set_blind; It::set_stubborn; It::network; It::forget_network; It::fates_come_true; It::prepare; It::start; It::observe; It::stop; It::remove; });
check!(skep_cluster::sim::Traffic, () { let It { nodes: _, messages: _, bytes: _, .. }: It = x(); });
check!(skep_cluster::sim::World, () { let It { machines: _, cut_off: _, doubles: _, .. }: It = x(); It::new; It::now_ns; It::pass; It::below; It::commit; It::add_network; It::add_node; It::change_node(x(), x(), |_| x()); It::set_fate; It::cut; It::heal; It::set_availability; It::add_service; It::update_service(x(), x(), |_| x()); It::roll_back_service; It::promote_service; It::abort_service; It::rebalance; It::remove_service; It::tick; It::ticks; It::brains; It::check; It::running; It::up; It::waiting; It::transactions; It::images; });
check!(skep_cluster::sim::managers::Life, () { let It { managers: _, seconds: _, faults: _, calls: _, unknown: _, entries: _, .. }: It = x(); });
paths!(skep_cluster::sim::managers::{Life, live});
paths!(skep_cluster::sim::{Container, Fate, Large, Machine, SECOND, Traffic, World, image, on_network, published, replicated, scale});

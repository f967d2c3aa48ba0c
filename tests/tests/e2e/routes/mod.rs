//! HTTP routes with real clients, which run on the lab's switch. The tests of `net/proxy` cover the details of HTTP.

mod access;
mod acme;
mod acme_lag;
mod availability;
mod certificates;
mod differential;
mod dns01;
mod fixture;
mod fronts;
mod import_certs;
mod migration;
mod process;
mod protection;
mod protocols;
mod stacks;
mod stolen_node;
mod task_tls;

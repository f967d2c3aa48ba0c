//! HTTP routes with real clients, which run on the lab's switch. The tests of `net/proxy` cover the details of HTTP.

mod access;
mod acme;
mod availability;
mod certificates;
mod fixture;
mod process;
mod protocols;
mod stacks;
mod stolen_node;

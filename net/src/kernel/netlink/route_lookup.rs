//! Asks the kernel for its route to an address, as `ip route get` does. Unlike a dump of routes, this follows policy routing.

use std::io;
use std::net::IpAddr;

use futures::TryStreamExt;
use ipnet::IpNet;
use rtnetlink::RouteMessageBuilder;
use rtnetlink::packet_route::route::RouteAttribute;

use super::route::{RouteSocket, link_by_index};

/// The name of the link through which this thread's namespace reaches `address`.
pub(crate) fn find_route_link(address: IpAddr) -> io::Result<String> {
    let socket = RouteSocket::open()?;
    let query = RouteMessageBuilder::<IpAddr>::new().destination_prefix(address, IpNet::from(address).prefix_len());
    let request = socket.handle.route().get(query.map_err(io::Error::other)?.build());
    let mut route = None;
    socket.execute_request(async {
        route = std::pin::pin!(request.execute()).try_next().await?;
        Ok(())
    })?;
    let mut attributes = route.iter().flat_map(|route| &route.attributes);
    let index = attributes.find_map(|it| if let RouteAttribute::Oif(index) = it { Some(*index) } else { None });
    let link = link_by_index(&socket, index.ok_or(io::ErrorKind::NetworkUnreachable)?)?;
    Ok(link.ok_or(io::ErrorKind::NetworkUnreachable)?.name)
}

//! A scripted DNS server on UDP and TCP.

use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, Mutex};

use hickory_proto::op::{Message, ResponseCode};
use hickory_proto::rr::rdata::{CNAME, NS, SOA, TXT};
use hickory_proto::rr::{RData, Record, RecordType};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, UdpSocket};

use crate::{ancestors, parse_name};

pub(super) struct Sockets(UdpSocket, TcpListener);

/// Binds one port on each of the addresses.
pub(super) async fn bind<const N: usize>(addresses: [&str; N]) -> [Sockets; N] {
    for _ in 0..100 {
        let (mut sockets, mut port) = (Vec::new(), 0);
        for address in addresses {
            let Ok(tcp) = TcpListener::bind((address, port)).await else { break };
            port = tcp.local_addr().unwrap().port();
            sockets.extend(UdpSocket::bind((address, port)).await.map(|udp| Sockets(udp, tcp)));
        }
        if let Ok(sockets) = sockets.try_into() {
            return sockets;
        }
    }
    panic!("cannot bind {addresses:?}");
}

impl Sockets {
    /// Over UDP, each reply follows one with another ID, and is cut off at 512 bytes.
    pub(super) fn serve(self, respond: impl Fn(&[u8]) -> Message + Send + 'static) -> SocketAddr {
        let Self(udp, tcp) = self;
        let address = udp.local_addr().unwrap();
        tokio::spawn(async move {
            let mut buffer = [0; 512];
            loop {
                tokio::select! {
                    Ok((length, peer)) = udp.recv_from(&mut buffer) => {
                        let reply = respond(&buffer[..length]);
                        let stray = Message::error_msg(!reply.id, reply.op_code, ResponseCode::Refused);
                        udp.send_to(&stray.to_vec().unwrap(), peer).await.unwrap();
                        let mut bytes = reply.to_vec().unwrap();
                        bytes[2] |= u8::from(bytes.len() > 512) << 1;
                        bytes.truncate(512);
                        udp.send_to(&bytes, peer).await.unwrap();
                    }
                    Ok((mut stream, _)) = tcp.accept() => {
                        let mut request = vec![0; stream.read_u16().await.unwrap().into()];
                        stream.read_exact(&mut request).await.unwrap();
                        let bytes = respond(&request).to_vec().unwrap();
                        stream.write_u16(bytes.len().try_into().unwrap()).await.unwrap();
                        stream.write_all(&bytes).await.unwrap();
                    }
                }
            }
        });
        address
    }

    pub(super) fn serve_records(self, records: &Records) -> SocketAddr {
        let records = records.clone();
        self.serve(move |request| records.answer(request))
    }

    /// Holds the port, but refuses datagrams and closes connections.
    pub(super) async fn refuse(self) -> SocketAddr {
        let address = self.0.local_addr().unwrap();
        self.0.connect(address).await.unwrap();
        tokio::spawn(async move {
            let sockets = self;
            while sockets.1.accept().await.is_ok() {}
        });
        address
    }
}

#[derive(Clone, Default)]
pub(super) struct Records(pub Arc<Mutex<Vec<Record>>>);

impl Records {
    /// `lines` are `NAME TYPE DATA`, separated by commas.
    pub(super) fn new(lines: &str) -> Self {
        let records = Self::default();
        lines.split(',').for_each(|line| records.add(line));
        records
    }

    pub(super) fn add(&self, line: &str) {
        let fields: Vec<&str> = line.split_whitespace().collect();
        let name = |index: usize| parse_name(fields[index]).unwrap();
        let data = match fields[1] {
            "SOA" => RData::SOA(SOA::new(name(0), name(0), 1, 1, 1, 1, 1)),
            "NS" => RData::NS(NS(name(2))),
            "CNAME" => RData::CNAME(CNAME(name(2))),
            "TXT" => RData::TXT(TXT::new(fields[2..].iter().map(ToString::to_string).collect())),
            _ => fields[2].parse::<IpAddr>().unwrap().into(),
        };
        self.0.lock().unwrap().push(Record::from_rdata(name(0), 60, data));
    }

    /// Expands wildcards, and follows one CNAME.
    pub(super) fn answer(&self, request: &[u8]) -> Message {
        let mut reply = Message::from_vec(request).unwrap().into_response();
        reply.metadata.authoritative = true;
        let (records, name, kind) =
            (self.0.lock().unwrap(), reply.queries[0].name.clone(), reply.queries[0].query_type);
        let mut owners =
            [name.clone()].into_iter().chain(ancestors(&name).into_iter().map(|name| name.into_wildcard()));
        let Some(owner) = owners.find(|owner| records.iter().any(|record| record.name == *owner)) else {
            reply.metadata.response_code = ResponseCode::NXDomain;
            return reply;
        };
        for record in
            records.iter().filter(|it| it.name == owner && [kind, RecordType::CNAME].contains(&it.record_type()))
        {
            reply.add_answer(Record::from_rdata(name.clone(), 60, record.data.clone()));
            if let RData::CNAME(target) = &record.data {
                reply.add_answers(records.iter().filter(|it| it.name == target.0 && it.record_type() == kind).cloned());
            }
        }
        reply
    }
}

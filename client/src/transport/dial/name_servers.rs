//! Asks all configured name servers at once, as a fallback for a system resolver that does not respond.
//!
//! The C library asks one server after another and waits 5 s for each, which is a whole default connect timeout. This
//! lookup only ever adds addresses: errors, TCP retries and other sources of names are left to the system resolver.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use simple_dns::rdata::RData;
use simple_dns::{CLASS, Name, Packet, PacketFlag, Question, RCODE, TYPE};
use tokio::net::UdpSocket;
use tokio::time::timeout;

use crate::backoff::random;
use crate::limits::{DNS_ATTEMPTS, DNS_RETRY, DNS_SECOND_FAMILY};
use crate::log;

pub struct NameServers {
    servers: Vec<SocketAddr>,
    search: Vec<String>,
    /// A name with fewer dots is tried with the search domains first.
    ndots: usize,
}

impl NameServers {
    /// Reads `/etc/resolv.conf`. Returns `None` if there is no such file.
    pub async fn of_system() -> Option<Self> {
        let read = tokio::task::spawn_blocking(|| std::fs::read("/etc/resolv.conf"));
        let text = read.await.ok()?.ok()?;
        Some(Self::parse(&text))
    }

    fn parse(text: &[u8]) -> Self {
        // Like the C library, ignore unknown lines and servers after the third.
        let (mut config, _) = resolv_conf::Config::parse_with_errors(text);
        config.glibc_normalize();
        let servers = config.nameservers.iter();
        Self {
            servers: servers.map(|ip| SocketAddr::new(ip.into(), 53)).collect(),
            search: config.get_last_search_or_domain().cloned().collect(),
            ndots: config.ndots as usize,
        }
    }

    /// Returns the addresses from the first server that knows `host`, or `None` if no server does.
    pub async fn lookup(&self, host: &str) -> Option<Vec<IpAddr>> {
        let names = self.candidates(host);
        let ask = |server: &SocketAddr| search(*server, &names);
        let mut searches: FuturesUnordered<_> = self.servers.iter().map(ask).collect();
        while let Some(result) = searches.next().await {
            match result {
                Ok(found) if !found.is_empty() => return Some(found),
                Ok(_) => {}
                Err(error) => {
                    log::defer(move || tracing::debug!(%error, "a name server cannot be used"))
                }
            }
        }
        None
    }

    /// Returns the full names to try for `host`, in the order of resolv.conf(5).
    fn candidates(&self, host: &str) -> Vec<String> {
        if let Some(absolute) = host.strip_suffix('.') {
            return vec![absolute.to_owned()];
        }
        let in_domain = |domain: &String| format!("{host}.{}", domain.trim_end_matches('.'));
        let mut names: Vec<_> = self.search.iter().map(in_domain).collect();
        let goes_first = host.matches('.').count() >= self.ndots;
        names.insert(if goes_first { 0 } else { names.len() }, host.to_owned());
        names
    }
}

/// Returns the addresses of the first name that `server` knows.
async fn search(server: SocketAddr, names: &[String]) -> io::Result<Vec<IpAddr>> {
    for name in names {
        let types = [TYPE::A, TYPE::AAAA].into_iter();
        let mut queries: FuturesUnordered<_> = types.map(|of| query(server, name, of)).collect();
        while let Some(result) = queries.next().await {
            let mut found = result?;
            if !found.is_empty() {
                if let Ok(Some(Ok(more))) = timeout(DNS_SECOND_FAMILY, queries.next()).await {
                    found.extend(more);
                }
                return Ok(found);
            }
        }
    }
    Ok(Vec::new())
}

/// Asks for one record type. An empty result means that the server knows of no such record.
async fn query(server: SocketAddr, name: &str, of: TYPE) -> io::Result<Vec<IpAddr>> {
    let id = random() as u16;
    let name = Name::new(name).map_err(io::Error::other)?;
    let mut request = Packet::new_query(id);
    request.set_flags(PacketFlag::RECURSION_DESIRED);
    let question = Question::new(name, of.into(), CLASS::IN.into(), false);
    request.questions.push(question);
    let request = request.build_bytes_vec().map_err(io::Error::other)?;

    let any: IpAddr = match server {
        SocketAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
        SocketAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
    };
    let socket = UdpSocket::bind((any, 0)).await?;
    socket.connect(server).await?;
    // Without EDNS, a response over UDP has at most 512 bytes.
    let mut buffer = vec![0; 512];
    for _ in 0..DNS_ATTEMPTS {
        socket.send(&request).await?;
        let Ok(length) = timeout(DNS_RETRY, socket.recv(&mut buffer)).await else {
            continue;
        };
        match Packet::parse(&buffer[..length?]) {
            Ok(response) if response.id() == id => return addresses_in(&response),
            _ => {}
        }
    }
    Err(io::ErrorKind::TimedOut.into())
}

fn addresses_in(response: &Packet<'_>) -> io::Result<Vec<IpAddr>> {
    let code = response.rcode();
    if !matches!(code, RCODE::NoError | RCODE::NameError) {
        return Err(io::Error::other(format!("it responded with {code:?}")));
    }
    let records = response.answers.iter();
    let addresses = records.filter_map(|record| match &record.rdata {
        RData::A(a) => Some(Ipv4Addr::from(a.address).into()),
        RData::AAAA(aaaa) => Some(Ipv6Addr::from(aaaa.address).into()),
        _ => None,
    });
    let addresses: Vec<IpAddr> = addresses.collect();
    if addresses.is_empty() && response.has_flags(PacketFlag::TRUNCATION) {
        return Err(io::Error::other("its response does not fit in a datagram"));
    }
    Ok(addresses)
}

#[cfg(test)]
mod tests {
    use simple_dns::rdata::A;
    use simple_dns::{QTYPE, ResourceRecord};

    use super::*;

    /// Starts a name server that knows only that `known` is 127.0.0.9.
    async fn name_server(known: &'static str) -> SocketAddr {
        let socket = UdpSocket::bind("127.0.0.1:0").await.unwrap();
        let address = socket.local_addr().unwrap();
        tokio::spawn(async move {
            let mut buffer = [0; 512];
            while let Ok((length, from)) = socket.recv_from(&mut buffer).await {
                let mut reply = Packet::parse(&buffer[..length]).unwrap().into_reply();
                let question = reply.questions[0].clone();
                if question.qname.to_string() != known {
                    *reply.rcode_mut() = RCODE::NameError;
                } else if question.qtype == QTYPE::TYPE(TYPE::A) {
                    let data = RData::A(A::from(Ipv4Addr::new(127, 0, 0, 9)));
                    let record = ResourceRecord::new(question.qname, CLASS::IN, 60, data);
                    reply.answers.push(record);
                }
                let reply = reply.build_bytes_vec().unwrap();
                socket.send_to(&reply, from).await.unwrap();
            }
        });
        address
    }

    #[tokio::test]
    async fn a_silent_first_server_does_not_hide_the_second() {
        let silent = UdpSocket::bind("127.0.0.1:0").await.unwrap();
        let working = name_server("queue.b.test").await;
        let mut servers = NameServers::parse(b"search a.test b.test\n");
        servers.servers = vec![silent.local_addr().unwrap(), working];
        let found = servers.lookup("queue").await;
        assert_eq!(found, Some(vec![Ipv4Addr::new(127, 0, 0, 9).into()]));
        servers.servers = vec![working];
        assert_eq!(servers.lookup("other").await, None);
    }

    #[test]
    fn search_domains_are_applied_as_the_c_library_does() {
        let text = b"nameserver 127.0.0.2\nunknown line\nsearch a.test b.test.\noptions ndots:2\n";
        let servers = NameServers::parse(text);
        assert_eq!(servers.servers, ["127.0.0.2:53".parse().unwrap()]);
        let names = |host| servers.candidates(host).join(" ");
        assert_eq!(names("q.x"), "q.x.a.test q.x.b.test q.x");
        assert_eq!(names("q.x.y"), "q.x.y q.x.y.a.test q.x.y.b.test");
        assert_eq!(names("q."), "q");
    }
}

//! Lookups against name servers on loopback addresses.

use std::cell::RefCell;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::rc::Rc;

use bellows_agent_core::Millis;
use hickory_proto::op::{Edns, Message, OpCode, Query};
use hickory_proto::rr::{Name, RData, Record};
use tokio::net::{TcpListener, UdpSocket};
use tokio::task::{LocalSet, spawn_local};

use super::*;

const LOOPBACK: IpAddr = IpAddr::V4(Ipv4Addr::LOCALHOST);

/// Returns the messages that a server sends for a question.
type Behaviour = fn(&Message, DnsTransport) -> Vec<Message>;

struct MockNameServer {
    address: SocketAddr,
    asked: Rc<RefCell<Vec<(String, DnsTransport)>>>,
}

async fn server(address: IpAddr, behaviour: Behaviour) -> MockNameServer {
    let (udp, tcp) = loop {
        let tcp = TcpListener::bind((address, 0)).await.expect("a loopback address");
        if let Ok(udp) = UdpSocket::bind(tcp.local_addr().expect("bound")).await {
            break (udp, tcp);
        }
    };
    let server = MockNameServer { address: udp.local_addr().expect("bound"), asked: Rc::default() };
    let asked = server.asked.clone();
    let replies = move |bytes: &[u8], transport| {
        let question = Message::from_vec(bytes).expect("a question");
        asked.borrow_mut().push((question.queries[0].name.to_ascii(), transport));
        behaviour(&question, transport).iter().map(|reply| reply.to_vec().expect("encoded")).collect::<Vec<_>>()
    };
    let tcp_replies = replies.clone();
    spawn_local(async move {
        let mut bytes = [0; 2_000];
        while let Ok((count, client)) = udp.recv_from(&mut bytes).await {
            for reply in replies(&bytes[..count], DnsTransport::Udp) {
                udp.send_to(&reply, client).await.expect("sent");
            }
        }
    });
    spawn_local(async move {
        while let Ok((mut stream, _)) = tcp.accept().await {
            let question = read_message(&mut stream, usize::MAX).await.expect("a question");
            for reply in tcp_replies(&question, DnsTransport::Tcp) {
                write_message(&mut stream, &reply).await.expect("sent");
            }
        }
    });
    server
}

/// Returns a reply with the addresses 192.0.2.1 to 192.0.2.`count`.
fn reply(question: &Message, code: ResponseCode, count: u8) -> Message {
    let mut reply = Message::response(question.metadata.id, OpCode::Query);
    reply.metadata.response_code = code;
    reply.metadata.recursion_available = true;
    reply.queries = question.queries.clone();
    let record = |n| Record::from_rdata(question.queries[0].name.clone(), 60, IpAddr::from([192, 0, 2, n]).into());
    reply.answers = (1..=count).map(record).collect();
    reply
}

fn knows_mail(question: &Message, _: DnsTransport) -> Vec<Message> {
    let query = &question.queries[0];
    vec![match query.name.to_ascii().as_str() {
        "mail.corp.test." => reply(question, ResponseCode::NoError, (query.query_type == RecordType::A).into()),
        _ => reply(question, ResponseCode::NXDomain, 0),
    }]
}

fn silent(_: &Message, _: DnsTransport) -> Vec<Message> {
    Vec::new()
}

fn config(servers: &[&MockNameServer]) -> ResolverConfig {
    ResolverConfig { servers: servers.iter().map(|server| server.address).collect(), ..ResolverConfig::default() }
}

fn resolver(config: ResolverConfig) -> OutsideResolver {
    let resolver = OutsideResolver::default();
    resolver.configure(config);
    resolver
}

fn question(name: &str, kind: RecordType) -> Message {
    let mut question = Message::new(4711, hickory_proto::op::MessageType::Query, OpCode::Query);
    question.add_query(Query::query(Name::from_ascii(name).expect("a name"), kind));
    question
}

async fn send(resolver: &OutsideResolver, sent: &Message, transport: DnsTransport, limits: &LookupLimits) -> Message {
    let question = DnsQuestion::parse(sent.to_vec().expect("encoded"), transport).expect("a question");
    let reply = resolver.resolve(&question, &OutsideName::AsAsked(question.name()), limits).await.expect("a reply");
    assert!(reply.len() <= question.max_reply_size(), "{} bytes", reply.len());
    let reply = Message::from_vec(&reply).expect("a valid reply");
    assert_eq!((reply.metadata.id, &reply.queries), (sent.metadata.id, &sent.queries));
    reply
}

/// Returns the code and the data of the records.
async fn look_up(resolver: &OutsideResolver, name: &str, kind: RecordType) -> (ResponseCode, Vec<String>) {
    let reply = send(resolver, &question(name, kind), DnsTransport::Udp, &LookupLimits::default()).await;
    (reply.metadata.response_code, reply.answers.iter().map(|record| record.data.to_string()).collect())
}

async fn assert_finds_mail(config: ResolverConfig) {
    let found = look_up(&resolver(config), "mail.corp.test.", RecordType::A).await;
    assert_eq!(found, (ResponseCode::NoError, vec!["192.0.2.1".to_owned()]));
}

fn run(test: impl Future<Output = ()>) {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime");
    LocalSet::new().block_on(&runtime, test);
}

#[test]
fn a_server_may_have_an_ipv6_address() {
    run(async { assert_finds_mail(config(&[&server(Ipv6Addr::LOCALHOST.into(), knows_mail).await])).await });
}

#[test]
fn a_failing_server_passes_the_question_to_the_next() {
    let failures: [Behaviour; 5] = [
        |question, _| vec![reply(question, ResponseCode::Refused, 0)],
        |question, _| vec![reply(question, ResponseCode::ServFail, 0)],
        |question, _| vec![Message::error_msg(question.metadata.id, OpCode::Query, ResponseCode::NotImp)],
        |question, _| {
            let mut referral = reply(question, ResponseCode::NoError, 0);
            referral.metadata.recursion_available = false;
            vec![referral]
        },
        silent,
    ];
    run(async {
        for failure in failures {
            let first = server(LOOPBACK, failure).await;
            assert_finds_mail(config(&[&first, &server(LOOPBACK, knows_mail).await])).await;
            let alone = resolver(ResolverConfig { timeout: Millis(200), attempts: 3, ..config(&[&first]) });
            assert_eq!(look_up(&alone, "mail.corp.test.", RecordType::A).await, (ResponseCode::ServFail, vec![]));
            assert_eq!(first.asked.borrow().len(), 1 + 3);
        }
    });
}

#[test]
fn a_closed_port_fails_without_a_timeout() {
    run(async {
        // A connected socket keeps its port, and the kernel treats it as closed for other senders.
        let closed = UdpSocket::bind((LOOPBACK, 0)).await.expect("a port");
        let servers = vec![closed.local_addr().expect("bound")];
        closed.connect(servers[0]).await.expect("connected");
        let config = ResolverConfig { servers, ..ResolverConfig::default() };
        let bytes = question("a.test.", RecordType::A).to_vec().expect("encoded");
        let question = DnsQuestion::parse(bytes, DnsTransport::Udp).expect("a question");
        assert_eq!(exchange(&config, 0, question).await, (QueryOutcome::Refused, None));
    });
}

#[test]
fn replies_to_other_questions_are_ignored() {
    let confused: Behaviour = |sent, transport| {
        let mut wrong_id = reply(sent, ResponseCode::NoError, 2);
        wrong_id.metadata.id += 1;
        let wrong_name = reply(&question("other.test.", RecordType::A), ResponseCode::NoError, 2);
        let wrong_type = reply(&question("mail.corp.test.", RecordType::MX), ResponseCode::NXDomain, 0);
        let no_question = Message::error_msg(sent.metadata.id, OpCode::Query, ResponseCode::NXDomain);
        [vec![wrong_id, wrong_name, wrong_type, no_question, sent.clone()], knows_mail(sent, transport)].concat()
    };
    run(async {
        let server = server(LOOPBACK, confused).await;
        for use_tcp in [false, true] {
            assert_finds_mail(ResolverConfig { use_tcp, ..config(&[&server]) }).await;
        }
        let transports: Vec<_> = server.asked.borrow().iter().map(|(_, transport)| *transport).collect();
        assert_eq!(transports, [DnsTransport::Udp, DnsTransport::Tcp]);
    });
}

#[test]
fn a_large_answer_is_fetched_over_tcp_and_fitted_to_the_client() {
    let large: Behaviour = |question, transport| {
        let whole = reply(question, ResponseCode::NoError, 60);
        vec![if transport == DnsTransport::Udp { whole.truncate() } else { whole }]
    };
    run(async {
        let search = vec!["corp.test".to_owned()];
        let resolver = resolver(ResolverConfig { search, ..config(&[&server(LOOPBACK, large).await]) });
        for (name, records) in [("many.corp.test.", 60), ("many.", 61)] {
            let plain = question(name, RecordType::A);
            let mut extended = plain.clone();
            extended.set_edns(Edns::new().set_max_payload(1_232).clone());
            let limits = LookupLimits::default();
            let part = send(&resolver, &plain, DnsTransport::Udp, &limits).await;
            assert!(part.metadata.truncation && part.answers.len() > 20, "{part}");
            for (question, transport) in [(&plain, DnsTransport::Tcp), (&extended, DnsTransport::Udp)] {
                let whole = send(&resolver, question, transport, &limits).await;
                assert_eq!((whole.metadata.truncation, whole.answers.len()), (false, records));
            }
        }
    });
}

#[test]
fn a_name_in_a_search_domain_is_returned_as_an_alias() {
    run(async {
        let server = server(LOOPBACK, knows_mail).await;
        let too_long = vec!["x".repeat(62); 4].join(".");
        let search = vec![too_long, "lab.test".to_owned(), "corp.test".to_owned()];
        let resolver = resolver(ResolverConfig { search, ..config(&[&server]) });
        let found =
            send(&resolver, &question("Mail.", RecordType::A), DnsTransport::Udp, &LookupLimits::default()).await;
        let records: Vec<_> = found.answers.iter().map(|record| format!("{} {}", record.name, record.data)).collect();
        assert_eq!(records.join(", ").to_lowercase(), "mail. mail.corp.test., mail.corp.test. 192.0.2.1");
        assert!(matches!(found.answers[0].data, RData::CNAME(_)));
        assert_eq!(look_up(&resolver, "mail.", RecordType::AAAA).await, (ResponseCode::NoError, vec![]));
        assert_eq!(look_up(&resolver, "mail.", RecordType::MX).await, (ResponseCode::NoError, vec![]));
        assert_eq!(look_up(&resolver, "news.", RecordType::A).await, (ResponseCode::NXDomain, vec![]));
    });
}

#[test]
fn rotation_shares_the_questions_between_the_servers() {
    run(async {
        let servers = [server(LOOPBACK, knows_mail).await, server(LOOPBACK, knows_mail).await];
        let resolver = resolver(ResolverConfig { rotate: true, ..config(&servers.each_ref()) });
        for _ in 0..4 {
            look_up(&resolver, "mail.corp.test.", RecordType::A).await;
        }
        assert_eq!(servers.map(|server| server.asked.borrow().len()), [2, 2]);
    });
}

#[test]
fn a_replica_at_its_limit_gets_a_failure_at_once_and_still_the_hosts_file() {
    run(async {
        let server = server(LOOPBACK, knows_mail).await;
        let hosts = [("nas".to_owned(), vec![IpAddr::from([192, 0, 2, 7])])].into();
        let resolver = resolver(ResolverConfig { hosts, ..config(&[&server]) });
        let limits = LookupLimits::default();
        let _all = limits.admitted.acquire_many(MAX_ADMITTED as u32).await.expect("open");
        let refused = send(&resolver, &question("mail.corp.test.", RecordType::A), DnsTransport::Udp, &limits).await;
        assert_eq!(refused.metadata.response_code, ResponseCode::ServFail);
        let listed = send(&resolver, &question("NAS.", RecordType::A), DnsTransport::Udp, &limits).await;
        assert_eq!(listed.answers[0].data.to_string(), "192.0.2.7");
        assert!(server.asked.borrow().is_empty());
    });
}

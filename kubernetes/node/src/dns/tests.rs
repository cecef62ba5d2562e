//! Queries and their answers.

use super::*;
use serde_json::{Value, json};
use simple_dns::TYPE;
use tokio::sync::watch;

fn mirror(objects: Value) -> Mirror {
    watch::channel(objects.as_object().map(|objects| objects.clone().into_iter().collect())).1
}

fn resolver(servers: Vec<SocketAddr>) -> Arc<Resolver> {
    let ports = json!([{"name": "sql", "protocol": "TCP", "port": 5432}]);
    let alias = |target: &str| json!({"spec": {"type": "ExternalName", "externalName": target}});
    let headless = json!({"spec": {"clusterIP": "None"}});
    let services = json!({
        "shop/web": {"spec": {"clusterIP": "10.0.0.7", "ports": [{"name": "http", "protocol": "TCP", "port": 80}]}},
        "shop/db": headless, "shop/many": headless, "shop/empty": headless, "shop-2/db": headless,
        "shop/inner": alias("web.shop.svc.cluster.local."), "shop/outer": alias("example.test"),
        "shop/circle": alias("circle.shop.svc.cluster.local"),
    });
    let slice = |service: &str, endpoints: Value| {
        let labels = json!({"kubernetes.io/service-name": service});
        json!({"metadata": {"labels": labels}, "ports": ports, "endpoints": endpoints})
    };
    let slices = json!({
        "shop/db-1": slice("db", json!([
            {"addresses": ["10.244.1.2"], "hostname": "db-0", "conditions": {"ready": true}},
            {"addresses": ["10.244.1.3"], "hostname": "db-1", "conditions": {"ready": false}},
            {"addresses": ["10.244.1.4"]},
        ])),
        "shop-2/db-1": slice("db", json!([{"addresses": ["10.244.9.9"]}])),
        "shop/many-1": slice("many", (0..200).map(|n| json!({"addresses": [format!("10.244.2.{n}")]})).collect()),
    });
    let network = "10.0.0.0/16".parse().expect("it is a network");
    Resolver::new(mirror(services), mirror(slices), network, move || Ok(servers.clone()))
}

fn query(name: &str, kind: TYPE) -> Vec<u8> {
    let mut query = Packet::new_query(7);
    query.questions.push(Question::new(Name::new_unchecked(name), kind.into(), CLASS::IN.into(), false));
    query.build_bytes_vec().expect("it is a query")
}

/// The response's code and records.
async fn look_up(resolver: &Resolver, name: &str, kind: TYPE) -> Result<String> {
    let response = resolver.respond(&query(name, kind), Transport::Udp).await?;
    let response = Packet::parse(&response)?;
    let records = response.answers.iter().map(|record| match &record.rdata {
        RData::A(a) => format!(" {}", Ipv4Addr::from_bits(a.address)),
        RData::SRV(srv) => format!(" {}:{}", srv.target, srv.port),
        RData::CNAME(CNAME(name)) | RData::PTR(PTR(name)) => format!(" {name}"),
        other => format!(" {other:?}"),
    });
    Ok(format!("{:?}{}", response.rcode(), records.collect::<String>()).replace(".svc.cluster.local", "~"))
}

#[tokio::test]
async fn the_clusters_names_have_the_records_of_their_services_and_ready_endpoints() -> Result<()> {
    for (name, kind, expected) in [
        ("web.shop~", TYPE::A, "NoError 10.0.0.7"),
        ("WEB.Shop.SVC.Cluster.Local", TYPE::A, "NoError 10.0.0.7"),
        ("web.shop~", TYPE::AAAA, "NoError"),
        ("web.default~", TYPE::A, "NameError"),
        ("web.shop.shop~", TYPE::A, "NameError"),
        ("cluster.local", TYPE::A, "NameError"),
        ("db.shop~", TYPE::A, "NoError 10.244.1.2 10.244.1.4"),
        ("empty.shop~", TYPE::A, "NameError"),
        ("db-0.db.shop~", TYPE::A, "NoError 10.244.1.2"),
        ("db-1.db.shop~", TYPE::A, "NameError"),
        ("10-244-1-4.db.shop~", TYPE::A, "NoError 10.244.1.4"),
        ("10-244-3-3.shop.pod.cluster.local", TYPE::A, "NoError 10.244.3.3"),
        ("_http._tcp.web.shop~", TYPE::SRV, "NoError web.shop~:80"),
        ("_http._udp.web.shop~", TYPE::SRV, "NameError"),
        ("_sql._tcp.db.shop~", TYPE::SRV, "NoError 10-244-1-4.db.shop~:5432 db-0.db.shop~:5432"),
        ("inner.shop~", TYPE::A, "NoError web.shop~ 10.0.0.7"),
        ("7.0.0.10.in-addr.arpa", TYPE::PTR, "NoError web.shop~"),
        ("2.1.244.10.in-addr.arpa", TYPE::PTR, "NoError db-0.db.shop~"),
        ("8.0.0.10.in-addr.arpa", TYPE::PTR, "NameError"),
        ("mycluster.local", TYPE::A, "ServerFailure"),
    ] {
        let name = name.replace('~', ".svc.cluster.local");
        assert_eq!(look_up(&resolver(Vec::new()), &name, kind).await?, expected, "{name}");
    }
    let circle = look_up(&resolver(Vec::new()), "circle.shop.svc.cluster.local", TYPE::A).await?;
    assert!(circle.starts_with("ServerFailure"), "{circle}");
    Ok(())
}

#[tokio::test]
async fn before_the_first_list_a_name_fails_and_is_not_denied() -> Result<()> {
    let resolver = Resolver::new(mirror(json!({})), mirror(Value::Null), "10.0.0.0/16".parse()?, || Ok(Vec::new()));
    assert_eq!(look_up(&resolver, "web.shop.svc.cluster.local", TYPE::A).await?, "ServerFailure");
    Ok(())
}

#[tokio::test]
async fn other_names_go_to_the_first_name_server_that_knows() -> Result<()> {
    let mut servers = Vec::new();
    for code in [RCODE::Refused, RCODE::NoError] {
        let socket = UdpSocket::bind("127.0.0.1:0").await?;
        servers.push(socket.local_addr()?);
        tokio::spawn(async move {
            let mut query = [0; QUERY_BYTES_MAX];
            while let Ok((bytes, client)) = socket.recv_from(&mut query).await {
                let mut response = Packet::parse(&query[..bytes])?.into_reply();
                let (name, data) = (response.questions[0].qname.clone(), RData::A(Ipv4Addr::new(192, 0, 2, 1).into()));
                response.answers.push(ResourceRecord::new(name, CLASS::IN, 1, data));
                *response.rcode_mut() = code;
                socket.send_to(&response.build_bytes_vec()?, client).await?;
            }
            anyhow::Ok(())
        });
    }
    let resolver = resolver(servers);
    assert_eq!(look_up(&resolver, "example.test", TYPE::A).await?, "NoError 192.0.2.1");
    assert_eq!(look_up(&resolver, "outer.shop.svc.cluster.local", TYPE::A).await?, "NoError example.test 192.0.2.1");
    Ok(())
}

#[tokio::test]
async fn a_long_response_is_truncated_over_udp_and_complete_over_tcp() -> Result<()> {
    let (socket, listener) = (UdpSocket::bind("127.0.0.1:0").await?, TcpListener::bind("127.0.0.1:0").await?);
    let (udp, tcp, query) =
        (socket.local_addr()?, listener.local_addr()?, query("many.shop.svc.cluster.local", TYPE::A));
    tokio::spawn(resolver(Vec::new()).serve_udp(socket));
    tokio::spawn(resolver(Vec::new()).serve_tcp(listener));
    let short = ask(udp, &query, Transport::Udp).await?;
    assert!(short.len() <= DATAGRAM_BYTES_MAX && Packet::parse(&short)?.has_flags(PacketFlag::TRUNCATION));
    assert_eq!(Packet::parse(&ask(tcp, &query, Transport::Tcp).await?)?.answers.len(), 200);
    Ok(())
}

#[tokio::test]
async fn a_cut_query_or_a_response_gets_no_response() -> Result<()> {
    let (resolver, query) = (resolver(Vec::new()), query("web.shop.svc.cluster.local", TYPE::A));
    for bytes in 0..query.len() {
        assert!(resolver.respond(&query[..bytes], Transport::Udp).await.is_err(), "{bytes}");
    }
    let response = resolver.respond(&query, Transport::Udp).await?;
    assert!(resolver.respond(&response, Transport::Udp).await.is_err());
    Ok(())
}

//! Looking a name up costs no memory.

#![allow(clippy::unwrap_used)]

use std::hint::black_box;

use allocation_counter::measure;
use handover::Node;
use handover::names::Consent;

#[tokio::test]
async fn a_lookup_allocates_nothing() {
    let node = Node::builder("lookups").start().await.unwrap();
    let names = (0..1000).map(|i| (format!("user/{i:011}"), ()));
    let _held = node.names().register_all(names, Consent::Local).await.unwrap();
    let names = node.names();
    let lookup = |name| assert!(black_box(names.lookup(name)).is_some());
    lookup("user/00000000007");
    let used = measure(|| lookup("user/00000000008"));
    assert_eq!(used.count_total, 0);
    let known = measure(|| drop(black_box(names.list("user/"))));
    assert!(known.count_total > 0, "what does allocate is counted");
}

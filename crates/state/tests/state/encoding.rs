//! Runs each operation once, and checks that its request, its result and the state survive their encoding.
//!
//! The bytes themselves are fixed by `tests/golden`, which the tests of the codec generate.

use std::collections::BTreeSet;

use regent_state::{CodecError, State, decode_applied, encode_applied, supported_level};

use crate::harness::world::{World, bytes};

/// Contains every operation at least once.
const STORY: &str = "\
init
user alice sessions=4 cpu=2000 memory=1Gi
password alice hash-2
quota alice sessions=5
role alice user
groups alice groups=a,b
token t1 user=alice ttl=1h
token t2 user=alice login=hash-2 ttl=1h
template mine manifest={} create-only stop-after=1h sizes=large,gpu:1,groups:a folders=data:a
delete-template mine
agent dev sessions=5 platform=process region=eu labels=gpu:yes,disk:fast cpu=4000 memory=8Gi host-timeout=9s storage=nfs
connect dev node=2 runtime=r1 sessions=s1:running:1,s2:exited seed=r
capacity dev sessions=6
silent dev over
create s1 command=c1 user=alice tags=a,b idle=30m max=8h platform=process labels=gpu:yes queue cpu=100 memory=64Mi restart=always max-restarts=3 replace persistent
patch s1 tags=c idle=none max=1h if-match=3 key=k1
sent c1
ack c1
complete c1 url=http://localhost metadata={}
report dev s1 running generation=1 reason=fine url=http://a metadata={}
hibernate s1 command=c2
wake s1 command=c3 reason=idle if-match=7
session-overdue s1 command=c4
place s1:c5 s2:c6
command c7 agent=dev session=s1 action=ping expires=5s
fail c7 error=broken retryable run=2
overdue c7
cancel c7
retry c7
acquire jobs holder=me ttl=5s key=k2
release jobs token=5
force-release jobs reason=why
expire jobs token=6 leadership=3/2
acquire jobs holder=me ttl=5s
campaign jobs candidate=one holder=you ttl=9s node=2 start=7 resume=3
withdraw jobs candidate=one node=2 start=7
end jobs lapsed=jobs@40
connect dev replica=two node=2 runtime=r1 sessions=s1:running:1 holds=9
abandon jobs token=9 agent=dev replica=two epoch=5
stop s1 command=c8
drain dev deadline=5m
cordon dev
disconnect dev reason=bye
delete-agent dev force
delete-user alice
revoke t1
token j1 join=node ttl=1h
admit 4 token=j1
moved 4 peer=other:1
remove-member 4 reason=replaced
token j2 join=d* ttl=1h
enrol e1 agent=dev token=j2
raise-level 1
asked transfer=2
correct-time 45s
reserve prod/ user:admin
reserve-no-more prod/
agent dev2
connect dev2
create web command=w1 named manifest={}
access web purpose=exec
revoke-lease jobs reason=why
share web users=admin groups=a
restart web command=w2
update web command=w5 size=large cpu=500 gpu=1
stop-hibernated web command=w6
move web command=w3
end-session web command=w4
has-home dev2 7 old admin demo
home-size dev2 7 1Gi
assign-home old~7 to=admin name=mine
delete-home mine
health dev2 problem=full
host-timeout dev2
lost dev2
provider corp issuer=a secret=s
sign-in corp t9 subject=1 name=carol groups=corp:ops
sign-out corp
link corp user=carol subject=2
delete-provider corp
unfreeze
prune
store 4 machine=m full
prepare-save dev2 7
report-job dev2 7
review-home 7
save-home mine snapshot=one
mirror-deleted 4 7-8-c
review-repositories
retire-member 4
trash-home mine
undelete-home mine name=other
adopt-tombstone 7
store-read one
give-up-store two
recover-admin t10
agent dev3
connect dev3
agent-disk dev3 free=1Gi size=2Gi
shutting-down dev3
admit 1
name-first 1 one agent-token=a1
root-token 1 r1
token j3 join=node-replacing:one ttl=1h
join two token=j3 node=b agent-token=a2 replaces=one
token link join=console ttl=5m
redeem link t11
first-keyring
rotate-keys
confirm-keyring 1
browser-access console.test
begin-order
finish-order 7
default-quota sessions=2 cpu=1000 memory=1Gi
renew-login t2
end-renewal t2
refuse-copy dev3 boots=b,a
raise-level 2
secret key
delete-secret key
raise-level 3
free-disk dev3 1Gi
folder-ids dev3 ids=team:1
confirm-accounts
change-quota user=admin memory=1Gi
delete-command c7
budget 1Gi
progress c7 half
resign dev
agent web labels=role:web
connect web
describe web labels=version:1
rollout v1 parallel=1 failures=0
advance-rollout v1
retry-rollout v1
cancel-rollout v1
delete-rollout v1
user zoe
change-user zoe
delete-unchanged-user zoe since=1000
";

#[test]
fn story_contains_each_operation() {
    let mut world = World::new();
    STORY.lines().for_each(|line| drop(world.step(line)));
    world.verify();
    let path = format!(
        "{}/tests/golden/level-{}.txt",
        env!("CARGO_MANIFEST_DIR"),
        supported_level()
    );
    let golden = std::fs::read_to_string(path).unwrap();
    let mut missing: BTreeSet<&str> = golden
        .lines()
        .filter_map(|line| line.strip_prefix("bytes Operation::")?.split(' ').next())
        .collect();
    assert!(missing.contains("InitCluster"));
    for request in world.requests() {
        let text = format!("{:?}", request.operation);
        missing.remove(text.split(['(', ' ']).next().unwrap());
    }
    assert_eq!(missing, BTreeSet::new());
    for applied in world.outcomes() {
        let bytes = encode_applied(supported_level(), applied).unwrap();
        assert_eq!(&decode_applied(&bytes).unwrap(), applied);
    }
}

fn decode(bytes: &[u8], piece: usize) -> Result<State, CodecError> {
    State::from_chunks(bytes.chunks(piece))
}

#[test]
fn incomplete_or_corrupt_snapshots_are_rejected() {
    let mut world = World::new();
    STORY.lines().for_each(|line| drop(world.step(line)));
    let bytes = bytes(&world.state);
    for piece in [1, 7, 1000, bytes.len()] {
        let copy = decode(&bytes, piece).unwrap();
        assert_eq!(copy.digest(), world.state.digest());
        assert_eq!(copy.content_digest(), world.state.content_digest());
    }
    // Decoding everything is slow, so only some positions are tested.
    for end in (0..bytes.len()).step_by(bytes.len() / 200 + 1) {
        assert!(
            decode(&bytes[..end], 4096).is_err(),
            "{end} of {} bytes were taken for the whole",
            bytes.len()
        );
    }
    assert!(
        decode(&[&bytes[..], &[0]].concat(), 4096).is_err(),
        "a trailing byte was taken"
    );
    // The header (revision, time, rolling digest) is protected by the snapshot file's own checksum, the rest by the
    // content digest.
    let header = 1 + 4 + u32::from_le_bytes(bytes[1..5].try_into().unwrap()) as usize;
    for at in (header..bytes.len()).step_by(bytes.len() / 300 + 1) {
        let mut flipped = bytes.clone();
        flipped[at] ^= 1;
        assert!(
            decode(&flipped, 4096).is_err(),
            "a flipped bit at {at} was not noticed"
        );
    }
}

#[test]
fn snapshot_chunks_have_bounded_size() {
    let mut world = World::new();
    world.step("init");
    world.step("agent dev");
    let large = format!("template large manifest={}", "x".repeat(60_000));
    for n in 0..20 {
        world.step(&large.replace("large", &format!("large{n}")));
    }
    let chunks: Vec<_> = world.state.encode_chunks().collect();
    assert!(chunks.len() > 4);
    assert!(
        chunks
            .iter()
            .all(|chunk| chunk.len() <= regent_state::MAX_CHUNK && !chunk.is_empty())
    );
    world.verify();
}

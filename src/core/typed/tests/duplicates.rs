//! Additions that several regions execute.

use super::*;

#[test]
fn a_deletion_subtracts_any_number_of_duplicates_once() {
    let (mut us, mut eu) = pair(Rule::Counter);
    for number in 0..600 {
        for region in [&mut us, &mut eu] {
            let id = Some(RequestId { client: 7, number });
            region.request(id, vec![on("k", &[], Action::Add(1))]);
        }
    }
    us.pull(&eu);
    us.mutate(on("k", &[], Action::Clear));
    sync(&mut eu, &mut us);
    assert_eq!(us.read("k", &[]), [Value::Counter(0)]);
}

//! Helpers shared by set and hash commands, which look up, remove, list and sample elements by name.

use annulus_base::codec::put_item;
use annulus_base::types::{Args, ValueKind};
use annulus_kv::replica::{Action, Answer, Change, Current, Draft, Effect, Examine, Inputs, Operand, Params, Reach};
use annulus_model::collection::{Element, ElementCodec, ElementSet, MapView, Sampler, Unreadable};

use crate::command::collections::{LoadedElements, sampled, try_read, try_update};
use crate::command::context::PlanContext;
use crate::command::error::Result;

/// Plans an update of the collection at argument 1. `reach` and `operand` select the elements to load.
pub(super) fn plan_update(
    planning: &mut PlanContext<'_>,
    args: Args<'_>,
    (change, kind): (Change, ValueKind),
    (reach, operand): (Reach, Operand),
) -> Result<()> {
    planning.push_op(args, 1, Action::Change(change, Params { kind: Some(kind), operand, reach, ..Params::default() }));
    Ok(())
}

/// Plans a read of the collection at argument 1. `reach` and `operand` select the elements to load.
pub(super) fn plan_read(
    planning: &mut PlanContext<'_>,
    args: Args<'_>,
    (examine, kind): (Examine, ValueKind),
    (reach, operand): (Reach, Operand),
) -> Result<()> {
    planning.push_op(
        args,
        1,
        Action::Examine(examine, Params { kind: Some(kind), operand, reach, ..Params::default() }),
    );
    Ok(())
}

/// Opens the current value as a collection; a missing key is an empty one.
#[inline]
pub(super) fn open<F: ElementCodec>(current: Option<Current<'_>>) -> std::result::Result<MapView<'_, F>, Unreadable> {
    MapView::decode_or_empty(current.map(|current| current.value))
}

/// Returns the element names that the command was planned with.
pub(super) fn names<'a>(inputs: &Inputs<'a>) -> ElementSet<'a> {
    ElementSet::from_names(inputs.items().flatten())
}

/// Removes elements, and answers how many existed.
pub(super) fn delete<F: ElementCodec>(
    current: Option<Current<'_>>,
    inputs: &Inputs<'_>,
    draft: &mut Draft<'_>,
) -> Effect {
    try_update(draft, |draft| {
        let map = open::<F>(current)?;
        let removed = map.remove_all(&names(inputs), draft.value)?;
        draft.answer = Answer::Integer(removed as i64);
        Ok(effect_after_removal(removed, map.len()))
    })
}

/// Returns the effect of removing `removed` of `count` elements. An emptied collection is deleted.
pub(super) fn effect_after_removal(removed: usize, count: usize) -> Effect {
    match removed {
        0 => Effect::Keep,
        _ if removed == count => Effect::Remove,
        _ => Effect::Write,
    }
}

/// Answers whether the element exists.
pub(super) fn contains<F: ElementCodec>(current: Option<Current<'_>>, inputs: &Inputs<'_>, _: &mut Vec<u8>) -> Answer {
    try_read(|| Ok(Answer::Integer(i64::from(open::<F>(current)?.get(inputs.operand)?.is_some()))))
}

/// Answers the number of elements.
pub(super) fn count<F: ElementCodec>(current: Option<Current<'_>>, _: &Inputs<'_>, _: &mut Vec<u8>) -> Answer {
    let hidden = current.map_or(0, |current| current.before + current.after);
    try_read(|| Ok(Answer::Integer((open::<F>(current)?.len() + hidden) as i64)))
}

/// Answers the names of all elements.
pub(super) fn all_names<F: ElementCodec>(current: Option<Current<'_>>, _: &Inputs<'_>, arena: &mut Vec<u8>) -> Answer {
    map_elements::<F>(current, arena, |element, arena| put_item(arena, element.name))
}

/// Answers the items that `put` writes for each element.
pub(super) fn map_elements<F: ElementCodec>(
    current: Option<Current<'_>>,
    arena: &mut Vec<u8>,
    put: impl Fn(Element<'_>, &mut Vec<u8>),
) -> Answer {
    try_read(|| {
        let start = arena.len();
        for element in open::<F>(current)?.elements() {
            put(element?, arena);
        }
        Ok(Answer::list_from(start, arena))
    })
}

/// Collects the loaded elements, for callers that iterate more than once. These may be only the requested ones.
pub(super) fn load_elements<F: ElementCodec>(
    current: Option<Current<'_>>,
) -> std::result::Result<LoadedElements<Element<'_>>, Unreadable> {
    let elements = open::<F>(current)?.elements().collect::<std::result::Result<_, _>>()?;
    Ok(LoadedElements { elements, is_partial: current.is_some_and(|current| current.is_partial()) })
}

/// Returns the operation parameters for sampling `count` elements: the count and a random seed.
pub(super) fn sample_params(planning: &PlanContext<'_>, kind: ValueKind, count: i64) -> Params {
    let seed = planning.batch.next_random(planning.services.coordinator.replica());
    Params { kind: Some(kind), numbers: [count, seed as i64, 0], reach: Reach::Random, ..Params::default() }
}

/// Returns the sample size and the random generator from an operation's inputs.
pub(super) fn sample_inputs(inputs: &Inputs<'_>) -> (i64, Sampler) {
    let [count, seed, _] = inputs.numbers;
    (count, Sampler::new(seed as u64))
}

/// Returns a random element, or `None` if the collection is empty.
pub(super) fn random_element<'a, F: ElementCodec>(
    map: &MapView<'a, F>,
    inputs: &Inputs<'_>,
) -> std::result::Result<Option<Element<'a>>, Unreadable> {
    let (_, mut draws) = sample_inputs(inputs);
    map.elements().nth(draws.below(map.len())).transpose()
}

/// Answers the name of a random element.
pub(super) fn random_name<F: ElementCodec>(
    current: Option<Current<'_>>,
    inputs: &Inputs<'_>,
    arena: &mut Vec<u8>,
) -> Answer {
    try_read(|| {
        let element = random_element(&open::<F>(current)?, inputs)?;
        Ok(element.map_or(Answer::Nil, |element| Answer::bytes(element.name, arena)))
    })
}

/// Answers the names of a random sample of elements.
pub(super) fn random_names<F: ElementCodec>(
    current: Option<Current<'_>>,
    inputs: &Inputs<'_>,
    arena: &mut Vec<u8>,
) -> Answer {
    try_read(|| {
        Ok(sampled(
            &load_elements::<F>(current)?,
            sample_inputs(inputs),
            |element, arena| put_item(arena, element.name),
            arena,
        ))
    })
}

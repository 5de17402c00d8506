// Turns the state of the editor of overrides into the smallest merge patch.

const MAX_RANK = 1000;

/** The override for an edited text: undefined if it is untouched, and null if it is the default again. */
export function textChange(typed, shown, usual) {
	const value = typed.trim();
	if (value === shown.trim()) return undefined;
	return value === (usual ?? "") ? null : value;
}

const cleared = (values) => Object.fromEntries(Object.keys(values).map((key) => [key, null]));

/** The patch that restores how a stream is shown. It keeps the overrides that mend its history. */
export function resetChanges({ continues, fields = {}, ...shown }) {
	const each = Object.entries(fields).map(([name, { valid, ignore, reports_every, ...own }]) => [name, cleared(own)]);
	return { ...cleared(shown), fields: Object.fromEntries(each) };
}

/** Ranks that give `rows` their order. Only those that were `moved` get a new one, unless there is no room between two. */
function ranksOf(rows) {
	const ranks = [];
	for (const [index, { rank, usual, moved }] of rows.entries()) {
		const low = ranks.at(-1) ?? -1;
		const high = rows.slice(index + 1).find((each) => !each.moved)?.rank ?? MAX_RANK + 1;
		const fitting = [usual.rank, rank, Math.floor((low + high) / 2)].find((each) => low < each && each < high);
		if (moved && fitting === undefined)
			return rows.map((_, place) => Math.floor(((place + 1) * MAX_RANK) / (rows.length + 1)));
		ranks.push(moved ? fitting : rank);
	}
	return ranks;
}

/**
 * Maps each row whose place has changed to the patch of its `rank` and `diagnostic`.
 * A row has its `place`, `rank` and `diagnostic` from before the edit, its defaults in `usual`, and is now `folded` or not.
 */
export function orderChanges(rows) {
	const changes = new Map();
	for (const folded of [false, true]) {
		const section = rows.filter((row) => row.folded === folded);
		const isAsBefore = (row, index) => row.diagnostic === folded && row.place > (section[index - 1]?.place ?? -1);
		if (section.every(isAsBefore)) continue;
		const ranks = ranksOf(section);
		for (const [index, row] of section.entries()) {
			if (ranks[index] === row.rank && row.diagnostic === folded) continue;
			const rank = ranks[index] === row.usual.rank ? null : ranks[index];
			// The node takes a field with a rank for a measurement, unless it is told otherwise.
			const implied = rank === null && row.usual.diagnostic;
			changes.set(row, { rank, diagnostic: folded === implied ? null : folded });
		}
	}
	return changes;
}

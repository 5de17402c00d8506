// Builds and updates elements. Strings always become text nodes, so data is never parsed as HTML.

const SVG_TAGS = ["svg", "g", "path", "text"];
const isShown = (value) => value != null && value !== false;

/** An element. Attributes and children that are null or false are left out; functions become event handlers. */
export function h(tag, attributes = {}, ...children) {
	const element = SVG_TAGS.includes(tag)
		? document.createElementNS("http://www.w3.org/2000/svg", tag)
		: document.createElement(tag);
	for (const [name, value] of Object.entries(attributes)) {
		if (typeof value === "function") element[name] = value;
		else if (isShown(value)) element.setAttribute(name, value === true ? "" : value);
	}
	element.append(...children.flat(Infinity).filter(isShown));
	return element;
}

/**
 * Update only the content of `parent` that differs, which preserves focus, selection and scrolling.
 * Existing elements are reused. Do not keep references to `children`, or give them handlers other than `onclick`.
 */
export function patch(parent, ...children) {
	patchChildren(parent, h("div", {}, children));
}

function patchChildren(parent, wanted) {
	const before = [...parent.childNodes];
	const after = [...wanted.childNodes];
	for (const [index, node] of after.entries()) {
		if (before[index]) patchNode(before[index], node);
		else parent.append(node);
	}
	for (const node of before.slice(after.length)) node.remove();
}

function patchNode(node, wanted) {
	if (node.nodeName !== wanted.nodeName) {
		node.replaceWith(wanted);
	} else if (node instanceof Text) {
		if (node.data !== wanted.data) node.data = wanted.data;
	} else {
		if (node instanceof HTMLDetailsElement) wanted.open = node.open;
		for (const name of node.getAttributeNames()) if (!wanted.hasAttribute(name)) node.removeAttribute(name);
		for (const { name, value } of wanted.attributes)
			if (node.getAttribute(name) !== value) node.setAttribute(name, value);
		node.onclick = wanted.onclick;
		patchChildren(node, wanted);
	}
}

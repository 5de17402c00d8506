// Asks for a token if the node needs one.

import { forgetToken, get, REMEMBERED, session } from "./api.js";
import { h } from "./dom.js";
import { checkbox, field, form } from "./forms.js";
import { heading, hint, warning } from "./widgets.js";

/** Return the response of /v1/access, after asking for a valid token if necessary. */
export async function signIn(parent) {
	if (session.token || !("needsToken" in document.body.dataset)) {
		try {
			return await get("v1/access");
		} catch (error) {
			if (error.fields?.code !== "unauthorized") throw error;
			forgetToken();
		}
	}
	return new Promise((resolve) => {
		parent.replaceChildren(tokenForm(resolve));
		parent.querySelector("input").focus();
	});
}

function tokenForm(accepted) {
	async function submit({ token, remember }) {
		if (!/^[!-~]+$/.test(token.trim()))
			throw new Error("That is not a token. Copy it again, without the text around it.");
		session.token = token.trim();
		const access = await get("v1/access");
		if (remember && !["read", "consume"].includes(access.role))
			throw new Error(
				"Only a token with the role read or consume can be remembered. Enter such a token, or clear the box.",
			);
		if (remember) localStorage.setItem(REMEMBERED, session.token);
		accepted(access);
		sessionStorage.setItem("token", session.token);
		sessionStorage.removeItem("signed-out");
	}
	const reason = sessionStorage.getItem("signed-out");
	return h(
		"div",
		{ class: "card narrow" },
		heading("Sign in"),
		reason && warning(reason),
		form(
			[
				field("Token", "token", {
					type: "password",
					required: true,
					autocomplete: "current-password",
					help: "It is kept until you close this tab, unless you tick the box.",
				}),
				checkbox("Remember on this device", "remember", false),
			],
			"Sign in",
			submit,
		),
		hint(
			"For a flashed card, it is in the file that `shoal flash` named. An admin can make more on this page, or with `shoal tokens create --role read`.",
		),
	);
}

/* Wildcards over a list of texts, and topological sort. The pure versions are in shoal.accel.filter and
 * shoal.accel.graph, and tests hold both to the same results. */

#include "native.h"

#include <stdint.h>

/* Whether `count` characters of the pattern, none of them a star, match at `at`. A text is ASCII or `wide`. */
static inline int run_matches(const Py_UCS4 *run, Py_ssize_t count, int wide, const void *text, Py_ssize_t at)
{
    for (Py_ssize_t i = 0; i < count; i++)
        if (run[i] != (wide ? ((const Py_UCS4 *)text)[at + i] : ((const Py_UCS1 *)text)[at + i]) && run[i] != '?')
            return 0;
    return 1;
}

typedef struct {
    Py_UCS4 *characters;
    Py_ssize_t size;
    Py_ssize_t head; /* the characters before the first star, or all if there is no star */
    Py_ssize_t tail; /* the characters after the last star */
} Pattern;

static inline int matches(const Pattern *pattern, int wide, const void *text, Py_ssize_t size)
{
    const Py_UCS4 *characters = pattern->characters;
    Py_ssize_t at = pattern->head, end = size - pattern->tail, last_star = pattern->size - pattern->tail - 1;
    if (pattern->head == pattern->size ? size != at : end < at)
        return 0;
    if (!run_matches(characters + last_star + 1, pattern->tail, wide, text, end) ||
        !run_matches(characters, pattern->head, wide, text, 0))
        return 0;
    /* Each run between two stars takes its first occurrence, which leaves the most room for the rest. */
    for (Py_ssize_t start = pattern->head + 1, count; start < last_star; start += count + 1, at += count) {
        for (count = 0; characters[start + count] != '*'; count++)
            ;
        while (at + count <= end && !run_matches(characters + start, count, wide, text, at))
            at++;
        if (at + count > end)
            return 0;
    }
    return 1;
}

/* Whether the str matches, or -1 after an error. */
static inline int text_matches(const Pattern *pattern, PyObject *text)
{
    Py_ssize_t size = PyUnicode_GetLength(text), bytes;
    if (size < 0) {
        PyErr_SetString(PyExc_TypeError, "every text must be a str");
        return -1;
    }
    const char *utf8 = PyUnicode_AsUTF8AndSize(text, &bytes);
    if (utf8 && bytes == size)
        return matches(pattern, 0, utf8, size);
    PyErr_Clear(); /* a lone surrogate has no UTF-8, but it is a character */
    Py_UCS4 *wide = PyUnicode_AsUCS4Copy(text);
    int match = wide ? matches(pattern, 1, wide, size) : -1;
    PyMem_Free(wide);
    return match;
}

/* The matching texts, or their indices. */
static PyObject *select_matches(PyObject *args, int indices)
{
    PyObject *given, *wildcard;
    if (!PyArg_ParseTuple(args, "OU", &given, &wildcard))
        return NULL;
    Pattern pattern = {PyUnicode_AsUCS4Copy(wildcard), PyUnicode_GetLength(wildcard), 0, 0};
    if (!pattern.characters)
        return NULL;
    while (pattern.head < pattern.size && pattern.characters[pattern.head] != '*')
        pattern.head++;
    while (pattern.head < pattern.size && pattern.characters[pattern.size - pattern.tail - 1] != '*')
        pattern.tail++;

    PyObject *texts = PyObject_GetIter(given), *text;
    PyObject *found = texts ? PyList_New(0) : NULL;
    for (Py_ssize_t i = 0; found && (text = PyIter_Next(texts)); i++) {
        int match = text_matches(&pattern, text);
        PyObject *item = match <= 0 ? NULL : indices ? PyLong_FromSsize_t(i) : Py_NewRef(text);
        if (match && (!item || PyList_Append(found, item) < 0))
            Py_CLEAR(found);
        Py_XDECREF(item);
        Py_DECREF(text);
    }
    if (PyErr_Occurred())
        Py_CLEAR(found);
    Py_XDECREF(texts);
    PyMem_Free(pattern.characters);
    return found;
}

PyObject *filter_by_wildcard(PyObject *Py_UNUSED(module), PyObject *args) { return select_matches(args, 0); }

PyObject *match_indices(PyObject *Py_UNUSED(module), PyObject *args) { return select_matches(args, 1); }

/* Nodes and edges are numbered from 1, so that 0 means none. */
typedef struct {
    PyObject *id;
    Py_hash_t hash;
    uint32_t causes, first_edge, last_edge;
} Node;

typedef struct {
    uint32_t effect, next;
} Edge;

typedef struct {
    Node *nodes;
    uint32_t *slots; /* a hash table of node numbers, at most half full */
    uint32_t count;
    int bits;
} Graph;

/* The number of the node `id`, 0 if it is unknown, or -1 after an error. With `add`, an unknown node is added. */
static int64_t find_node(Graph *graph, PyObject *id, int add)
{
    Py_hash_t hash = PyObject_Hash(id);
    if (hash == -1)
        return -1;
    size_t mask = ((size_t)1 << graph->bits) - 1;
    size_t slot = (uint64_t)hash * 0x9E3779B97F4A7C15u >> (64 - graph->bits);
    for (; graph->slots[slot]; slot = (slot + 1) & mask) {
        Node *node = &graph->nodes[graph->slots[slot]];
        int equal = node->id == id ? 1 : node->hash == hash ? PyObject_RichCompareBool(node->id, id, Py_EQ) : 0;
        if (equal)
            return equal < 0 ? -1 : (int64_t)graph->slots[slot];
    }
    if (!add)
        return 0;
    graph->nodes[++graph->count] = (Node){.id = id, .hash = hash};
    return graph->slots[slot] = graph->count;
}

/* Adds the pair as edge `number`, unless one of its ends is unknown. Returns -1 after an error. */
static int add_edge(Graph *graph, Edge *edges, uint32_t number, PyObject *given)
{
    PyObject *pair = PySequence_Tuple(given);
    if (!pair)
        return -1;
    int64_t cause = -1, effect = -1;
    if (PyTuple_Size(pair) != 2)
        PyErr_SetString(PyExc_ValueError, "an edge must be a pair of a cause and an effect");
    else if ((cause = find_node(graph, PyTuple_GetItem(pair, 0), 0)) >= 0)
        effect = cause ? find_node(graph, PyTuple_GetItem(pair, 1), 0) : 0;
    Py_DECREF(pair);
    if (effect <= 0)
        return (int)effect;
    Node *from = &graph->nodes[cause];
    *(from->last_edge ? &edges[from->last_edge].next : &from->first_edge) = number;
    from->last_edge = number;
    edges[number].effect = (uint32_t)effect;
    graph->nodes[effect].causes++;
    return 0;
}

/* Kahn's algorithm. Returns the list of ids, or None if the graph has a cycle. */
static PyObject *sorted_ids(Graph *graph, const Edge *edges)
{
    uint32_t *order = graph->slots, size = 0; /* the hash table is no longer needed */
    for (uint32_t node = 1; node <= graph->count; node++)
        if (!graph->nodes[node].causes)
            order[size++] = node;
    for (uint32_t i = 0; i < size; i++)
        for (uint32_t edge = graph->nodes[order[i]].first_edge; edge; edge = edges[edge].next)
            if (!--graph->nodes[edges[edge].effect].causes)
                order[size++] = edges[edge].effect;
    if (size < graph->count)
        Py_RETURN_NONE;
    PyObject *ids = PyList_New(size);
    for (uint32_t i = 0; ids && i < size; i++)
        PyList_SetItem(ids, i, Py_NewRef(graph->nodes[order[i]].id));
    return ids;
}

PyObject *topo_sort(PyObject *Py_UNUSED(module), PyObject *args)
{
    PyObject *ids, *pairs, *result = NULL;
    if (!PyArg_ParseTuple(args, "OO", &ids, &pairs))
        return NULL;
    /* Tuples keep the ids alive, even if an id's __eq__ changes the caller's lists. */
    if (!(ids = PySequence_Tuple(ids)))
        return NULL;
    if (!(pairs = PySequence_Tuple(pairs))) {
        Py_DECREF(ids);
        return NULL;
    }
    Py_ssize_t id_count = PyTuple_Size(ids), pair_count = PyTuple_Size(pairs);
    Graph graph = {.bits = 1};
    Edge *edges = NULL;
    if (id_count < 1 << 30 && pair_count < 1 << 30) {
        while ((size_t)1 << graph.bits < 2 * (size_t)id_count)
            graph.bits++;
        graph.slots = PyMem_Calloc((size_t)1 << graph.bits, sizeof(uint32_t));
        graph.nodes = PyMem_Calloc(id_count + 1, sizeof(Node));
        edges = PyMem_Calloc(pair_count + 1, sizeof(Edge));
    }
    if (!graph.slots || !graph.nodes || !edges) {
        PyErr_NoMemory();
        goto done;
    }
    for (Py_ssize_t i = 0; i < id_count; i++)
        if (find_node(&graph, PyTuple_GetItem(ids, i), 1) < 0)
            goto done;
    for (Py_ssize_t i = 0; i < pair_count; i++)
        if (add_edge(&graph, edges, (uint32_t)i + 1, PyTuple_GetItem(pairs, i)) < 0)
            goto done;
    result = sorted_ids(&graph, edges);
done:
    PyMem_Free(graph.slots);
    PyMem_Free(graph.nodes);
    PyMem_Free(edges);
    Py_DECREF(ids);
    Py_DECREF(pairs);
    return result;
}

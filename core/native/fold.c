/* Folds the fields of events into a state, as `shoal.accel.aggregate` does in Python.
 *
 * Only the common cases are written here: plain dicts, ints and floats. Every other case calls the Python functions
 * that the caller passes in, so the rules have one definition.
 *
 * Unless stated otherwise, a function returns a new reference or 0, and NULL or -1 with an exception set.
 */

#include "native.h"

#include <math.h>

/* A double keeps every decimal number of 15 digits apart from all the others. */
#define DIGITS_LIMIT 1e15
#define ITEMS_BETWEEN_SIGNAL_CHECKS 4096

typedef struct {
    PyObject *state;
    /* The running totals by field name, which saves creating a Sum for each addition. While a field has a running
     * total, its value in `state` is this dict itself. */
    PyObject *totals;
    PyObject *item; /* the item that is being folded, which an error names */
    PyObject *fields_of, *added, *sum_type, *overwrite_type, *event_type;
    PyObject *data_name, *value_name, *sum_key, *overwrite_key;
    int exact, wrapped;
} Fold;

/* Return whether `number` is a float or an int of at most 15 digits. If so, store it in `result`. */
static int as_double(PyObject *number, double *result)
{
    if (PyFloat_CheckExact(number)) {
        *result = PyFloat_AsDouble(number);
        return 1;
    }
    if (!PyLong_CheckExact(number))
        return 0;
    int overflow;
    *result = (double)PyLong_AsLongLongAndOverflow(number, &overflow);
    return !overflow && fabs(*result) < DIGITS_LIMIT;
}

/* Add two doubles as the decimal numbers that they print as. Return whether 15 digits were enough for that.
 *
 * Both are scaled by a power of ten until they are whole numbers, which doubles add without rounding. */
static int add_decimally(double left, double right, double *result)
{
    for (double scale = 1; scale <= 1e22; scale *= 10) { /* 1e22 is the last power of ten that a double holds */
        double a = rint(left * scale), b = rint(right * scale);
        if (!(fabs(a) + fabs(b) < DIGITS_LIMIT)) /* negated, so that NaN fails too */
            return 0;
        if (a / scale == left && b / scale == right) {
            *result = (a + b) / scale;
            return 1;
        }
    }
    return 0;
}

/* Add two plain numbers. Return NULL without an exception if Python has to add them. */
static PyObject *add_numbers(PyObject *left, PyObject *right, int exact)
{
    if (PyLong_CheckExact(left) && PyLong_CheckExact(right))
        return PyNumber_Add(left, right);
    double a, b;
    if (!as_double(left, &a) || !as_double(right, &b))
        return NULL;
    double total = a + b;
    return (exact ? add_decimally(a, b, &total) : isfinite(total)) ? PyFloat_FromDouble(total) : NULL;
}

/* Store `value` under `name`, and release the reference to `value`. A NULL `value` passes its exception on. */
static int store(PyObject *dict, PyObject *name, PyObject *value)
{
    if (value == NULL)
        return -1;
    int status = PyDict_SetItem(dict, name, value);
    Py_DECREF(value);
    return status;
}

/* Add `number` to the field `name`. */
static int add_to_field(Fold *f, PyObject *name, PyObject *number)
{
    PyObject *current = PyDict_GetItemWithError(f->state, name);
    int running = current == f->totals;
    if (running)
        current = PyDict_GetItemWithError(f->totals, name);
    if (current == NULL && PyErr_Occurred())
        return -1;
    PyObject *total = NULL;
    if (current != NULL)
        total = add_numbers(current, number, f->exact);
    else if (PyLong_CheckExact(number) || (PyFloat_CheckExact(number) && isfinite(PyFloat_AsDouble(number))))
        total = Py_NewRef(number);
    else
        current = Py_None;
    if (total == NULL && !PyErr_Occurred()) {
        PyObject *before = running ? PyObject_CallFunctionObjArgs(f->sum_type, current, NULL) : Py_NewRef(current);
        if (before == NULL)
            return -1;
        PyObject *exact = f->exact ? Py_True : Py_False;
        total = PyObject_CallFunctionObjArgs(f->added, before, number, name, exact, f->item, NULL);
        Py_DECREF(before);
    }
    if (store(f->totals, name, total) < 0)
        return -1;
    return running ? 0 : PyDict_SetItem(f->state, name, f->totals);
}

static int fold_field(Fold *f, PyObject *name, PyObject *value)
{
    PyObject *number = NULL;
    if (PyDict_CheckExact(value) && PyDict_Size(value) == 1) {
        number = Py_XNewRef(PyDict_GetItemWithError(value, f->sum_key));
        if (number == NULL && !PyErr_Occurred()) {
            PyObject *inner = PyDict_GetItemWithError(value, f->overwrite_key);
            if (inner != NULL)
                return store(f->state, name, PyObject_CallFunctionObjArgs(f->overwrite_type, inner, NULL));
        }
        if (number == NULL && PyErr_Occurred())
            return -1;
    } else if (PyObject_TypeCheck(value, (PyTypeObject *)f->sum_type)) {
        if ((number = PyObject_GetAttr(value, f->value_name)) == NULL)
            return -1;
    }
    if (number == NULL)
        return PyDict_SetItem(f->state, name, value);
    int status = add_to_field(f, name, number);
    Py_DECREF(number);
    return status;
}

/* Fold the fields of a dict. */
static int fold_dict(Fold *f, PyObject *fields)
{
    PyObject *name, *value;
    Py_ssize_t at = 0;
    int status = 0;
    while (status == 0 && PyDict_Next(fields, &at, &name, &value)) {
        /* Python code that runs meanwhile could remove them from the dict. */
        Py_INCREF(name);
        Py_INCREF(value);
        status = fold_field(f, name, value);
        Py_DECREF(name);
        Py_DECREF(value);
    }
    return status;
}

/* Fold the fields of any other mapping. */
static int fold_mapping(Fold *f, PyObject *fields)
{
    PyObject *pairs = PyMapping_Items(fields), *name, *value;
    if (pairs == NULL)
        return -1;
    int status = 0;
    for (Py_ssize_t at = 0; status == 0 && at < PyList_Size(pairs); at++) {
        PyObject *pair = Py_NewRef(PyList_GetItem(pairs, at));
        status = PyArg_UnpackTuple(pair, "items", 2, 2, &name, &value) ? fold_field(f, name, value) : -1;
        Py_DECREF(pair);
    }
    Py_DECREF(pairs);
    return status;
}

/* Return the mapping that an item contributes, or None. */
static PyObject *fields_of(Fold *f, PyObject *item)
{
    if (PyDict_CheckExact(item)) {
        PyObject *inner = f->wrapped ? PyDict_GetItemWithError(item, f->data_name) : item;
        if (inner == NULL)
            return PyErr_Occurred() ? NULL : Py_NewRef(item);
        if (PyDict_CheckExact(inner))
            return Py_NewRef(inner);
    } else if (f->wrapped && !f->exact && (PyObject *)Py_TYPE(item) == f->event_type) {
        PyObject *data = PyObject_GetAttr(item, f->data_name);
        if (data == NULL || PyDict_CheckExact(data))
            return data;
        Py_DECREF(data);
    }
    return PyObject_CallFunctionObjArgs(f->fields_of, item, NULL);
}

static int fold_items(Fold *f, PyObject *iterator)
{
    for (size_t count = 1; (f->item = PyIter_Next(iterator)) != NULL; count++) {
        PyObject *fields = fields_of(f, f->item);
        int status = fields == NULL ? -1 : 0;
        if (fields != NULL && fields != Py_None)
            status = PyDict_CheckExact(fields) ? fold_dict(f, fields) : fold_mapping(f, fields);
        Py_XDECREF(fields);
        Py_CLEAR(f->item);
        if (status < 0 || (count % ITEMS_BETWEEN_SIGNAL_CHECKS == 0 && PyErr_CheckSignals() < 0))
            return -1;
    }
    return PyErr_Occurred() ? -1 : 0;
}

/* Write each running total into the state as a Sum, unless a later value has replaced it. */
static int store_totals(Fold *f)
{
    PyObject *name, *total;
    Py_ssize_t at = 0;
    while (PyDict_Next(f->totals, &at, &name, &total)) {
        if (PyDict_GetItemWithError(f->state, name) != f->totals) {
            if (PyErr_Occurred())
                return -1;
        } else if (store(f->state, name, PyObject_CallFunctionObjArgs(f->sum_type, total, NULL)) < 0) {
            return -1;
        }
    }
    return 0;
}

/* fold(items, state, exact, wrapped, fields_of, added, Sum, Overwrite, Event) -> None
 *
 * This changes `state`, which must be discarded after an error. With `wrapped`, the fields of an item are its `data`.
 */
PyObject *fold(PyObject *Py_UNUSED(module), PyObject *args)
{
    Fold f = {0};
    PyObject *items, *iterator = NULL;
    if (!PyArg_ParseTuple(args, "OO!ppOOO!OO:fold", &items, &PyDict_Type, &f.state, &f.exact, &f.wrapped, &f.fields_of,
                          &f.added, &PyType_Type, &f.sum_type, &f.overwrite_type, &f.event_type))
        return NULL;
    int done = (f.totals = PyDict_New()) != NULL
        && (f.data_name = PyUnicode_InternFromString("data")) != NULL
        && (f.value_name = PyUnicode_InternFromString("value")) != NULL
        && (f.sum_key = PyUnicode_InternFromString("$sum")) != NULL
        && (f.overwrite_key = PyUnicode_InternFromString("$overwrite")) != NULL
        && (iterator = PyObject_GetIter(items)) != NULL
        && fold_items(&f, iterator) == 0
        && store_totals(&f) == 0;
    Py_XDECREF(iterator);
    Py_XDECREF(f.totals);
    Py_XDECREF(f.data_name);
    Py_XDECREF(f.value_name);
    Py_XDECREF(f.sum_key);
    Py_XDECREF(f.overwrite_key);
    return done ? Py_NewRef(Py_None) : NULL;
}

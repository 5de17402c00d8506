/* The module `shoal_native`. Only `shoal.accel` calls it. */

#include "native.h"

/* Raise this number, here and in `shoal.accel.native`, whenever the arguments or results of a function change.
 * shoal ignores a build that has another number. */
#define INTERFACE 2

#ifdef SOURCE_DIGEST
/* tools/build_native.py looks for this text in a build, to see whether the sources have changed since. */
__attribute__((used)) static const char source_digest[] = SOURCE_DIGEST;
#endif

static PyMethodDef functions[] = {
    {"fold", fold, METH_VARARGS, "Fold the fields of items into a state."},
    {"filter_by_wildcard", filter_by_wildcard, METH_VARARGS, "Return the texts that match a wildcard."},
    {"match_indices", match_indices, METH_VARARGS, "Return the indices of the texts that match a wildcard."},
    {"topo_sort", topo_sort, METH_VARARGS, "Return the nodes with causes first, or None if there is a cycle."},
    {NULL, NULL, 0, NULL},
};

static struct PyModuleDef definition = {
    PyModuleDef_HEAD_INIT,
    .m_name = "shoal_native",
    .m_doc = "Native versions of some functions of shoal.accel.",
    .m_methods = functions,
};

PyMODINIT_FUNC PyInit_shoal_native(void)
{
    PyObject *module = PyModule_Create(&definition);
    if (module != NULL && PyModule_AddIntMacro(module, INTERFACE) < 0)
        Py_CLEAR(module);
    return module;
}

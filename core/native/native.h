/* The functions of the module `shoal_native`. Each has a pure version in `shoal.accel`, which defines its results. */

#ifndef SHOAL_NATIVE_H
#define SHOAL_NATIVE_H

/* With the limited API, one build works with Python 3.11 and all later versions. */
#define Py_LIMITED_API 0x030B0000
#define PY_SSIZE_T_CLEAN
#include <Python.h>

PyObject *fold(PyObject *module, PyObject *args);
PyObject *match_indices(PyObject *module, PyObject *args);
PyObject *filter_by_wildcard(PyObject *module, PyObject *args);
PyObject *topo_sort(PyObject *module, PyObject *args);

#endif

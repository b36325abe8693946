/* Macros that depend on the compiler, or on whether the build uses Python's limited API. */

#ifndef ZMQRAFT_MACROS_H
#define ZMQRAFT_MACROS_H

#include <Python.h>

/* For tree.pyx. */
#ifdef Py_LIMITED_API
#define zr_item PyTuple_GetItem
#define zr_init_item(tuple, index, item) PyTuple_SetItem(tuple, index, Py_NewRef(item))
#else
#define zr_item PyTuple_GET_ITEM
#define zr_init_item(tuple, index, item) PyTuple_SET_ITEM(tuple, index, Py_NewRef(item))
#endif

/* For request_index.pyx. */
#if defined(__GNUC__)
/* Without the empty asm, GCC takes a function that only prefetches to have no effect, and drops the calls. */
#define zr_prefetch(address) do { __builtin_prefetch(address); __asm__ __volatile__(""); } while (0)
#else
#define zr_prefetch(address) ((void) 0)
#endif

#endif

// The further driver calls with which UCX, under NIXL, detects and copies device memory. There is no CUDA IPC.
#include <sys/mman.h>

#include <vector>

#include "machine.hpp"

using namespace standin;

namespace {

thread_local std::vector<Thread> context_stack;

}  // namespace

extern "C" {

// Devices and contexts

CUresult cuDeviceGetCount(int* count) {
    *count = kNumDevices;
    return CUDA_SUCCESS;
}

CUresult cuDeviceGet(CUdevice* device, int ordinal) {
    *device = ordinal;
    return CUDA_SUCCESS;
}

CUresult cuDeviceGetName(char* name, int size, CUdevice) {
    std::strncpy(name, "kvferry stand-in", size);
    return CUDA_SUCCESS;
}

CUresult cuDeviceTotalMem(size_t* size, CUdevice) {
    *size = size_t{8} << 30;
    return CUDA_SUCCESS;
}

CUresult cuDevicePrimaryCtxRelease(CUdevice) { return CUDA_SUCCESS; }

CUresult cuCtxPushCurrent(CUcontext context) {
    context_stack.push_back(thread);
    return cuCtxSetCurrent(context);
}

CUresult cuCtxPopCurrent(CUcontext* context) {
    if (context_stack.empty()) return CUDA_ERROR_INVALID_CONTEXT;
    if (context) cuCtxGetCurrent(context);
    thread = context_stack.back();
    context_stack.pop_back();
    return CUDA_SUCCESS;
}

CUresult cuCtxGetId(CUcontext context, unsigned long long* id) {
    if (!context) cuCtxGetCurrent(&context);
    *id = uintptr_t(context);
    return context ? CUDA_SUCCESS : CUDA_ERROR_INVALID_CONTEXT;
}

// Memory

CUresult cuMemAlloc(CUdeviceptr* address, size_t size) {
    return thread.has_context ? CUresult(cudaMalloc(reinterpret_cast<void**>(address), size)) : CUDA_ERROR_INVALID_CONTEXT;
}

CUresult cuMemFree(CUdeviceptr address) {
    Call call(__func__);
    if (size_t size = machine.device_memory.remove(address)) munmap(reinterpret_cast<void*>(address), size);
    return CUDA_SUCCESS;
}

CUresult cuPointerGetAttributes(unsigned count, CUpointer_attribute* attributes, void** values, CUdeviceptr address) {
    Call call(__func__);
    int device = machine.device_memory.find_device(address);
    for (unsigned i = 0; i < count && device >= 0; ++i) {
        if (attributes[i] == CU_POINTER_ATTRIBUTE_MEMORY_TYPE) *static_cast<int*>(values[i]) = CU_MEMORYTYPE_DEVICE;
        if (attributes[i] == CU_POINTER_ATTRIBUTE_DEVICE_ORDINAL) *static_cast<int*>(values[i]) = device;
        if (attributes[i] == CU_POINTER_ATTRIBUTE_CONTEXT) cuDevicePrimaryCtxRetain(static_cast<CUcontext*>(values[i]), device);
    }
    return CUDA_SUCCESS;
}

CUresult cuMemGetAddressRange(CUdeviceptr*, size_t*, CUdeviceptr) { return CUDA_ERROR_NOT_SUPPORTED; }

CUresult cuMemHostRegister(void*, size_t, unsigned) { return CUDA_SUCCESS; }

CUresult cuMemHostUnregister(void*) { return CUDA_SUCCESS; }

// Copies, which finish at once

CUresult cuStreamCreate(CUstream* stream, unsigned flags) {
    return thread.has_context ? CUresult(cudaStreamCreateWithPriority(stream, flags, 0)) : CUDA_ERROR_INVALID_CONTEXT;
}

CUresult cuStreamSynchronize(CUstream) { return CUDA_SUCCESS; }

CUresult cuStreamDestroy(CUstream) { return CUDA_SUCCESS; }

CUresult cuMemcpyAsync(CUdeviceptr target, CUdeviceptr source, size_t size, CUstream) {
    Call call(__func__);
    if (!thread.has_context) return CUDA_ERROR_INVALID_CONTEXT;
    machine.counts["byte to the device"] += machine.device_memory.find_device(target, size) == thread.device ? size : 0;
    machine.counts["byte from the device"] += machine.device_memory.find_device(source, size) == thread.device ? size : 0;
    std::memcpy(reinterpret_cast<void*>(target), reinterpret_cast<void*>(source), size);
    return CUDA_SUCCESS;
}

}  // extern "C"

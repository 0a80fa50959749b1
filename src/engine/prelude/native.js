// Takes the functions of the engine out of the app's globals.

export const native = __ringfortNative;
Reflect.deleteProperty(globalThis, "__ringfortNative");

export const Reminder = {
  set(me, { stamp, at }) {
    me.state = { stamp, rings: 0 };
    me.wakeAt = at;
  },

  remove(me) {
    me.state = null;
  },

  peek(me) {
    return me.state;
  },

  wake(me) {
    me.state.rings++;
  },
};
